"""A cluster of real nodes on virtual time, with a fake network, disk and Lua process."""
