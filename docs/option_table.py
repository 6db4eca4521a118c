"""Prints docs/options.md from the rows of `jfed.experiment.options`: python docs/option_table.py > docs/options.md."""

from jfed.experiment import options

PAGE = f"""# Options of a comparison

Each option is a keyword argument of [`run.compare`](compare.md) and, with dashes, a flag of `jfed compare`.

{options.table()}
"""

if __name__ == "__main__":
    print(PAGE, end="")
