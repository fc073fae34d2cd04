"""The gRPC services on the server port."""
