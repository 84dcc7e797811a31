"""`kvctl demo`: a temporary cluster on this machine."""
