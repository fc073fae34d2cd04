"""Data formats from Go and its libraries: JSON, times, types, regular expressions and HCL.

`gojson` writes the API's JSON and `gojson_reader` reads it. Configuration goes through `documents` and `mapstructure`.
"""
