"""Calls any Roost method through server reflection, like grpcurl, with JSON input and output.

    pip install grpcio grpcio-reflection
    python docs/examples/call.py --ca .roost/tls.crt 127.0.0.1:7401    # lists services and methods
    python docs/examples/call.py --ca .roost/tls.crt 127.0.0.1:7401 \
        grpc.health.v1.Health/Check '{"service": "roost.v1.Messaging"}'
    python docs/examples/call.py 127.0.0.1:7651 roost.admin.v1.Admin/Status '{}' \
        -H "authorization: Bearer $(cat .roost/admin.token)"

`roost dev --tls` writes `.roost/tls.crt`. Omit `--ca` for plaintext ports: the admin ports, and
all ports of `roost dev` without `--tls`. For a certificate from a public CA, use
`https://HOST:PORT`.

For a streaming method, each JSON argument is sent as one message, and the stream is then closed.
Each response is printed as one JSON object. Exit codes: 0 success, 1 call failed, 64 usage error.
"""

import argparse
import json
import sys

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory
from grpc_reflection.v1alpha import reflection_pb2 as reflection

# The Python package only has the v1alpha messages, which also work with the v1 service.
REFLECTION = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"


def reflect(channel, request):
    call = channel.stream_stream(
        REFLECTION,
        request_serializer=reflection.ServerReflectionRequest.SerializeToString,
        response_deserializer=reflection.ServerReflectionResponse.FromString,
    )
    response = next(call(iter([request])))
    if response.HasField("error_response"):
        raise LookupError(response.error_response.error_message)
    return response


def list_services(channel):
    response = reflect(channel, reflection.ServerReflectionRequest(list_services="*"))
    return [service.name for service in response.list_services_response.service]


def load_files(channel, pool, request, loaded):
    """Adds the files returned by a reflection request to the pool, dependencies first."""
    for serialized in reflect(channel, request).file_descriptor_response.file_descriptor_proto:
        file = descriptor_pb2.FileDescriptorProto.FromString(serialized)
        if file.name in loaded:
            continue
        loaded.add(file.name)
        for dependency in file.dependency:
            if dependency not in loaded:
                load_files(
                    channel,
                    pool,
                    reflection.ServerReflectionRequest(file_by_filename=dependency),
                    loaded,
                )
        pool.Add(file)


def find_service(channel, name):
    pool = descriptor_pool.DescriptorPool()
    load_files(
        channel, pool, reflection.ServerReflectionRequest(file_containing_symbol=name), set()
    )
    return pool.FindServiceByName(name)


def print_methods(channel):
    for name in list_services(channel):
        for method in find_service(channel, name).methods:
            streams = [
                "stream " if streamed else ""
                for streamed in (method.client_streaming, method.server_streaming)
            ]
            print(
                f"{name}/{method.name}({streams[0]}{method.input_type.full_name})"
                f" returns ({streams[1]}{method.output_type.full_name})"
            )


def call(channel, path, payloads, headers):
    service_name, _, method_name = path.partition("/")
    method = find_service(channel, service_name).methods_by_name[method_name]
    request_type = message_factory.GetMessageClass(method.input_type)
    response_type = message_factory.GetMessageClass(method.output_type)
    requests = [
        json_format.Parse(text, request_type(), descriptor_pool=method.input_type.file.pool)
        for text in payloads
    ]
    stream = channel.stream_stream(
        f"/{path}",
        request_serializer=request_type.SerializeToString,
        response_deserializer=response_type.FromString,
    )
    # On the wire a single message is a stream of one, so this handles all four method types.
    for response in stream(iter(requests), metadata=headers):
        print(
            json.dumps(json_format.MessageToDict(response, preserving_proto_field_name=True)),
            flush=True,
        )


def connect(server, ca):
    scheme, _, address = server.rpartition("://")
    if not ca and scheme != "https":
        return grpc.insecure_channel(address)
    roots = None
    if ca:
        with open(ca, "rb") as file:
            roots = file.read()
    return grpc.secure_channel(address, grpc.ssl_channel_credentials(roots))


def main():
    parser = argparse.ArgumentParser(description="Calls a method through server reflection.")
    parser.add_argument("server", help="[https://]host:port")
    parser.add_argument(
        "method",
        nargs="?",
        help="for example grpc.health.v1.Health/Check; omit to list all methods",
    )
    parser.add_argument("json", nargs="*", help="the request; repeat for a streaming method")
    parser.add_argument("-H", "--header", action="append", default=[], help="name: value")
    parser.add_argument(
        "--ca", help="trust only the certificates in this PEM file; implies https://"
    )
    args = parser.parse_intermixed_args()
    headers = [tuple(part.strip() for part in header.split(":", 1)) for header in args.header]
    with connect(args.server, args.ca) as channel:
        try:
            if args.method:
                call(channel, args.method, args.json or ["{}"], headers)
            else:
                print_methods(channel)
        except grpc.RpcError as error:
            print(f"{error.code().name}: {error.details()}", file=sys.stderr)
            return 1
        except (LookupError, json_format.ParseError) as error:
            print(f"{error}", file=sys.stderr)
            return 64
    return 0


if __name__ == "__main__":
    sys.exit(main())
