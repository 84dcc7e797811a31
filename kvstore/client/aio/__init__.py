"""`AsyncClient`, and the code that performs its I/O on an asyncio event loop."""
