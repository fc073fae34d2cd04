# Register itself and its worker, and find other services.
service "web"        { policy = "write" }
service "web-worker" { policy = "write" }
service_prefix ""    { policy = "read" }
node_prefix ""       { policy = "read" }

# Its settings. "read" is enough if you change them with another token.
key_prefix "web/" { policy = "write" }

# Its locks, the election "beat", and the sessions that both need.
key_prefix "locks/web/"   { policy = "write" }
key "service/beat/leader" { policy = "write" }
session_prefix ""         { policy = "write" }
