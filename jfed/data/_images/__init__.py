"""Lists and decodes images in folders, Parquet files and caches, for `read_images` and the data sets."""
