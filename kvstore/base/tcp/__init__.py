"""What every port shares, whatever its protocol: caps on connections, deadlines, TLS and the orderly stop."""
