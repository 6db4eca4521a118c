"""From the options of a comparison to its cells: data, clients, models, recipe, threat and protocol."""
