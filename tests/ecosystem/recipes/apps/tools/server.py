"""An MCP server with one tool."""

import os

from mcp.server.mcpserver import MCPServer

mcp = MCPServer("tools")


@mcp.tool()
def pid() -> int:
    return os.getpid()
