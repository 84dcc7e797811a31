"""The logic of rate limits, without I/O or clocks. Nodes, the gateway and client programs share it.

- policy: parses and validates the document of a policy
- subject: describes a caller, and derives the names of its counters
- matching: finds the policies that apply to a caller
- limit: the resolved numbers of one counter, and their binary form
- algorithms: evaluates one request against the state of a counter
- counters: keeps counters in the memory of one process, up to a size limit
- allowance: admissions that a process takes in advance
- headers: the RateLimit headers of a response
"""
