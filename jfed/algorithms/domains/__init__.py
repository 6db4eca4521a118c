"""Methods for domain shift, whose global model also serves a domain that no client has."""
