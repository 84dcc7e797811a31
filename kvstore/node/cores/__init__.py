"""Several nodes on one machine, one for each core: the *main node* `n1`, and *extra nodes* like `n1+2`."""
