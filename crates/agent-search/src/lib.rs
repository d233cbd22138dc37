//! Full-text and semantic search over agent descriptions.
