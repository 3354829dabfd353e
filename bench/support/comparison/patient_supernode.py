"""Run ``flower-supernode`` with more time for a ClientApp's process to start.

Flower discards a process that needs over 30 s, and starts another. A busy machine then never finishes a round.
No option changes this limit. The rate of heartbeats stays the same.
"""

from flwr.supercore.corestate import in_memory_corestate
from flwr.supernode.cli import flower_supernode

if __name__ == "__main__":
    in_memory_corestate.HEARTBEAT_DEFAULT_INTERVAL = 600
    flower_supernode()
