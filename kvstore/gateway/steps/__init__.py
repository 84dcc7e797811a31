"""The steps that a request passes, one per file. `chain.py` describes their order."""
