//! The links between nodes, and the life cycle of a cluster node.
