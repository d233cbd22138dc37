//! The MCP and A2A endpoints for AI agents.
