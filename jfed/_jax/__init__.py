"""What jfed knows about JAX's programs. Each operation is described here once; an analysis supplies only its own rule.

compatibility   private imports, tests of JAX's version, and patches
operations      a row for each primitive: its kind, its `axes`, and for one of jfed its plain form
bodies          calls, checkpoints, custom derivatives, loops and branches: their operands and programs
programs        traces, evaluates and builds programs
passes          `inline`, `rewrite` and `propagate`, and the fixed point of a loop
dataflow        a program without calls as a graph
equality/       the five ways to compare programs
unread          the rule for a program that cannot be read

This package imports only `messages` from the rest of jfed.
"""
