"""The workload of a language model, for strategies and for federated methods.

reading   tells a corpus from other data, and finds its tokenizer
windows   cuts it into examples, and holds some out
workload  trains on them, in memory or from the disk
export    writes the result for transformers
"""
