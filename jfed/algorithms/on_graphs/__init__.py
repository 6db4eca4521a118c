"""Methods for clients that hold subgraphs of one graph, or sets of graphs."""
