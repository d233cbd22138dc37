"""The harness of the interoperability tests: server processes, protocol clients and polling."""
