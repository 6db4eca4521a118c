"""The parts of `build`: at the client, at the server, and between them."""
