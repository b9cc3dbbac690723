"""What a router believes of the disk tier."""

from engineslib.servers import Server


class Router:
    """Follows an engine's stream of KV events. Like llm-d, it forgets all at a reset, and ignores the removal of an unknown block."""

    def __init__(self, server: Server) -> None:
        import zmq

        self.medium = server.MEDIUM
        self.blocks: set[object] = set()
        self.context = zmq.Context()
        self.socket = self.context.socket(zmq.SUB)
        self.socket.subscribe(b"")
        self.socket.connect(f"tcp://127.0.0.1:{server.events_port}")

    def has_heard(self) -> bool:
        return bool(self.socket.poll(200))

    def count_blocks(self) -> int:
        import msgspec

        while self.socket.poll(0):
            for event in msgspec.msgpack.decode(self.socket.recv_multipart()[-1])[1]:
                if event["type"] == "AllBlocksCleared":
                    self.blocks.clear()
                elif event.get("medium") == self.medium and event["type"] == "BlockRemoved":
                    self.blocks.difference_update(event["block_hashes"])
                elif event.get("medium") == self.medium:
                    assert self.blocks.isdisjoint(event["block_hashes"]), "a block was announced twice, so llm-d would keep it"
                    self.blocks.update(event["block_hashes"])
        return len(self.blocks)

    def close(self) -> None:
        self.context.destroy(linger=0)
