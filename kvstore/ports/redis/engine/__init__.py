"""What Redis' commands mean, over one database's records. Pure: time and dice come from `Records`."""
