"""The protocols that clients speak. A port turns bytes into service calls, and results into bytes."""
