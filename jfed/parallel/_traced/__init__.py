"""Splits any model over a mesh, by rewriting the traced program of its loss and its gradient.

request         the arguments and their checks
splits, rules   how an array may be split over an axis, and what follows from that for each operation
partition       the program that one device of an axis runs, with the collectives that it needs
tensor          chooses the weights that the axis "tensor" splits
cuts, stacks    where a program, and a loop over layers, can be cut; `assignment` chooses the stages
stages          the gradient of a microbatch, and its division into the phases of each stage
step, gathered  the gradient of a batch
averaging       its compressed mean over the axis "data"; `lockstep` lets stages share an all-reduce
recomputation   what a gradient keeps, by the memory of an accelerator
pacing          keeps a compiler from postponing gradients
packing, state  where parameters and the optimizer's state lie
frozen          the weights that a model closes over
optimizer       a step of any optax optimizer on that state; `ravels` prepares its program
executor        runs a schedule with stages that differ
plan, training  put these together
traffic, waste  what a plan sends, and the warnings of a bad one; `explaining` shows all
workers         the steps of DiLoCo's workers, each of which has a mesh
specs           the tensor splits alone, for clients and workers

The plan comes from the traced loss of a microbatch, with its calls and checkpoints opened, and treats each layer of a
`scan` as if it had its own weights. The program is partitioned for "tensor" and then for "data". An operation without a
rule is computed whole, which is slower and never wrong. Padding may hold anything, and is masked before each product
and reduction. Checkpoints hold the unpacked trees.
"""
