"""The key index, which counts the keys of any range without reading them."""
