"""What several files of tests share: small problems, plain implementations to compare with, and processes."""
