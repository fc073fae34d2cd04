"""Go's template syntax in addresses."""

import pytest

from pyconsul_agent.config.templates import expand
from pyconsul_agent.env.base import InterfaceAddress
from pyconsul_agent.errors import ConfigError

HOST = [
    InterfaceAddress("eth1", "10.1.0.5", is_loopback=False, prefix_length=24),
    InterfaceAddress("eth10", "10.2.0.5", is_loopback=False, prefix_length=16),
]
AS_IN_CONSUL = [
    ('{{ GetInterfaceIP "^(ens3|eth1)$" }}', "10.1.0.5"),
    (r'{{ GetAllInterfaces | include "name" "^eth\\d$" | attr "address" }}', "10.1.0.5"),
    ('{{ "eth10" | GetInterfaceIP }}', "10.2.0.5"),
    ('{{/* a " and }} */}} {{- GetPrivateIP }}', "10.2.0.5"),
    ('{{ or (GetInterfaceIP "wg0") GetPrivateIP }}', "10.2.0.5"),
    ('{{ attr "address" (. | include "name" "eth1$|}}") }}', "10.1.0.5"),
    ('{{ printf "%s:%d" GetPrivateIP 8301 }}', "10.2.0.5:8301"),
    ('{{ print GetPrivateIP ":1" }}', "10.2.0.5:1"),
    ("{{ with GetPrivateIP }}{{ . }}{{ else }}none{{ end }}", "10.2.0.5"),
    ('{{ if ne GetPublicIP "" }}a{{ else if eq GetPrivateIP "10.2.0.5" }}b{{ else }}c{{ end }}', "b"),
    ("{{ $ip := GetPublicIP }}{{ if not $ip }}{{ $ip = GetPrivateIP }}{{ end }}{{ $ip }}", "10.2.0.5"),
    ('{{ $x := "outer" }}{{ with $x := "inner" }}{{ end }}{{ $x }}', "outer"),
    ('{{ range $i, $a := GetPrivateInterfaces }}{{ if $i }},{{ end }}{{ attr "name" $a }}{{ end }}', "eth10,eth1"),
    ('{{ with $a := GetPrivateInterfaces }}{{ range limit 1 $a }}{{ attr "address" . }}{{ end }}{{ end }}', "10.2.0.5"),
]
ONLY_HERE = [
    ('{{ GetInterfaceIP "eth1" }}', "10.1.0.5"),
    ("{{ GetInterfaceIP eth1 }}", "10.1.0.5"),
    (r'{{ GetAllInterfaces | include "name" "^eth\d$" }}', "10.1.0.5"),
]


@pytest.mark.parametrize(("template", "text"), AS_IN_CONSUL + ONLY_HERE)
def test_template_is_evaluated(template, text):
    assert expand(template, HOST) == text


@pytest.mark.parametrize(
    ("template", "reason"),
    [
        ("{{ if . }}", "unexpected EOF"),
        ("{{ end }}", 'unexpected "end"'),
        ("{{ (GetPrivateIP }}", 'unexpected "}}"'),
        ('{{ GetInterfaceIP "eth1 }}', "unclosed action"),
        ("{{ $ip }}", "undefined variable"),
        ("{{ $ip := }}", "missing value"),
        ("{{ .Name }}", 'unexpected ".Name"'),
        ('{{ attr "address" }}', "args for attr"),
        ('{{ printf "%x" 1 }}', "printf supports only"),
        pytest.param("{{" + "(" * 2000 + "}}", "nested too deeply", id="deep"),
        pytest.param("{{range $}}" * 20 + "{{end}}" * 20, "too many steps", id="slow"),
        pytest.param("{{$a := 1}}" + "{{$a = print $a $a}}" * 40, "too long", id="large"),
    ],
)
def test_error_names_its_reason(template, reason):
    with pytest.raises(ConfigError, match=reason):
        expand(template, HOST)
