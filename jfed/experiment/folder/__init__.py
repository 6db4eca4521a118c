"""The folder of a comparison: its index, locks, descriptions, caption, tables and saved options."""
