"""Methods that train one global model on non-IID data."""
