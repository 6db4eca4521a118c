"""Users' files, buckets, and the numbers of the formats that jfed writes."""
