"""What Redis' commands mean, over the records of one database. Pure: storage, time and dice come from `Records`."""
