"""Several devices, processes and machines: meshes with explicit axes, exchanges, signals and sockets."""
