"""Prints docs/options.md from the rows of `jfed.experiment.options`: python docs/option_table.py > docs/options.md."""

from jfed.experiment import _help, options

HEAD = """# Options of a comparison

Each option is a keyword argument of [`run.compare`](compare.md) and, with dashes, a flag of `jfed compare`, whose
`--help TOPIC` prints a section of this page. Any argument of a method is an option too. Two differ in Python: `--data`
is the argument `train`, and several values of a flag are `settings={"partition": ["iid", "classes:2"]}`.

A value that you give to one method, as in `fedavg:decay=0.998`, reaches its argument of that name. If a method has an
argument with the name of an option such as `decay`, `attack` or `clock`, only that method gets a shared value of that
name, which is refused if other methods would then run without the option. An empty value, such as
`learning_rate:` in a file, is refused where a number is needed.
"""


def section(name: str) -> str:
    """A topic of the help, with its example and its options."""
    topic = _help.TOPICS[name]
    example = f"```\njfed compare {topic.example}\n```\n\n" if topic.example else ""
    return f"\n## {topic.title}\n\n{example}{options.table(name)}\n\nSee the [guide]({topic.page}.md).\n"


PAGE = HEAD + "".join(map(section, _help.TOPICS))

if __name__ == "__main__":
    print(PAGE, end="")
