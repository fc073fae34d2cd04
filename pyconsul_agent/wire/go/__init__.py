"""Formats of Go and its libraries, as against protocols: JSON, times, types, regular expressions, HCL.

`gojson` writes the API's JSON and `gojson_reader` reads it. Configuration goes through `documents` and `mapstructure`.
"""
