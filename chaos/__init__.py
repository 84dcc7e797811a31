"""Black-box tests that a cluster keeps its acknowledged writes under faults.

A *workload* issues operations from many clients and records each in a *history*; a *nemesis* injects faults
meanwhile; a *checker* decides whether any order of the operations explains all answers; a *report* shows what
happened. This package does not import the server. It uses only the HTTP API and the processes, so that the
verdict does not depend on the code under test.

Reading order: `history.py`, `checkers/`, `report.py`, then `callers.py`, `workloads/`, `targets/`, `faults/`,
`run.py`.
"""
