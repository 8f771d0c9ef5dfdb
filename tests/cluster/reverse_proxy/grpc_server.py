"""A gRPC server behind the reverse proxy: grpc_server.py PORT. Answers every call with its hostname."""

import asyncio
import signal
import socket
import sys

import grpc


class Anything(grpc.GenericRpcHandler):
    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        async def answer(request: bytes, context: object) -> bytes:
            return socket.gethostname().encode()

        return grpc.unary_unary_rpc_method_handler(answer)


async def main(port: int) -> None:
    server = grpc.aio.server(handlers=[Anything()])
    server.add_insecure_port(f"0.0.0.0:{port}")
    await server.start()
    terminated = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, terminated.set)
    await terminated.wait()
    await server.stop(grace=10)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1])))
