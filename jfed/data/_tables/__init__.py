"""Finds the cells of CSV, Excel, Parquet and JSON files, for `read_table` and `read_texts`.

Both ask `_frames.read` for the columns that they need. It chooses `_delimited`, `_workbooks` or `_records`, joins
several files by `_shards`, and returns `Cells`, which know each row's line. `_names` checks the names of classes and
clients, `_limits` holds the limits of sizes, and `_lines` gives every reader its lines. `_site_files` finds a table
for each site, and `_sites` gives these one encoding. `_parties` joins the tables of vertical learning, and
`_decoding` turns arrays back into cells.
"""
