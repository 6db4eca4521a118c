"""Finds the cells of CSV, Excel, Parquet and JSON files, for `read_table` and `read_texts`."""
