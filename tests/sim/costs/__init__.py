"""The test of growth: a request costs what its answer needs, whatever else the store holds or once held."""
