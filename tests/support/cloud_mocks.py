"""A mock of Google Cloud and of Azure on loopback: the metadata service, the login and the API of each.

`variables` and the join strings direct every request here, so a test that uses them cannot contact a real service.
"""

import base64
import json
import os
from urllib.parse import parse_qsl, urlsplit

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding

CLIENT_SECRET = "HUSH+secret/1="
REFRESH_TOKEN = "HUSH-refresh"
NETWORK_INTERFACES = "/subscriptions/sub/providers/Microsoft.Network/networkInterfaces"
SCALE_SET = (
    "/subscriptions/sub/resourceGroups/g/providers/Microsoft.Compute/virtualMachineScaleSets/s/networkInterfaces"
)
INSTANCES = "/compute/v1/projects/shop/aggregated/instances"


def instance(ip, *tags, status="RUNNING"):
    """Return an instance as Compute Engine lists it."""
    return {
        "status": status,
        "tags": {"items": list(tags)},
        "networkInterfaces": [{"networkIP": ip}, {"networkIP": "x"}],
    }


def interface(*ips, **tags):
    """Return a network interface as Azure lists it."""
    configurations = [{"properties": {"privateIPAddress": ip}} for ip in ips]
    return {"tags": tags or None, "properties": {"ipConfigurations": configurations}}


def _decoded(part):
    return base64.urlsafe_b64decode(part + "==")


class Clouds:
    """The mock server.

    `pages` are Google's `items` or Azure's `value`, and `asked` records each request's path and its query or form.
    """

    def __init__(self, url):
        self.url, self.pages, self.asked = url, [], []
        self.token = "HUSH-token-1"
        self.public_key = None
        self.claims = None

    @property
    def variables(self):
        """The environment of an agent. It also blanks the real credentials that a developer may have set."""
        inherited_names = [name for name in os.environ if name.startswith(("ARM_", "AZURE_", "GOOGLE_"))]
        return {
            **dict.fromkeys(inherited_names, ""),
            "GCE_METADATA_HOST": urlsplit(self.url).netloc,
            "AZURE_AUTHORITY_HOST": self.url,
            "AZURE_POD_IDENTITY_AUTHORITY_HOST": self.url,
            "HOME": "/nonexistent",
        }

    def gce(self, extra_settings=""):
        return f"provider=gce endpoint={self.url} tag_value=consul {extra_settings}"

    def azure(self, more="tag_name=role tag_value=consul"):
        return f"provider=azure endpoint={self.url} {more}"

    def credentials(self, **fields):
        """Return the text of one of Google's credentials files."""
        return json.dumps({**fields, "token_uri": f"{self.url}/token"})

    def respond(self, target, headers, body):
        """Return the status and the body of the response."""
        path, fields = urlsplit(target).path, dict(parse_qsl(body or urlsplit(target).query))
        self.asked.append((path, fields))
        if path.startswith(("/computeMetadata/", "/metadata/")):
            return self._metadata(path, headers)
        if path in ("/token", "/tenant/oauth2/v2.0/token"):
            return self._log_in(fields)
        if headers.get("Authorization") != f"Bearer {self.token}":
            return 401, {"error": {"message": f"{headers.get('Authorization')} has expired"}}
        number = int(fields.get("pageToken") or fields.get("$skiptoken") or 0)
        next_page = number + 1 if number + 1 < len(self.pages) else None
        if path == INSTANCES:
            return 200, {"items": self.pages[number], "nextPageToken": next_page and str(next_page)}
        if path in (NETWORK_INTERFACES, SCALE_SET) and fields.get("api-version"):
            link = next_page and f"{self.url}{path}?api-version={fields['api-version']}&$skiptoken={next_page}"
            return 200, {"value": self.pages[number], "nextLink": link}
        return 404, {"error": {"message": f"{path} was not found"}}

    def _metadata(self, path, headers):
        google, azure = headers.get("Metadata-Flavor") == "Google", headers.get("Metadata") == "true"
        entries = {
            "/computeMetadata/v1/project/project-id": google and "shop",
            "/computeMetadata/v1/instance/service-accounts/default/token": google and {"access_token": self.token},
            "/metadata/instance/compute/subscriptionId": azure and "sub",
            "/metadata/identity/oauth2/token": azure and {"access_token": self.token},
        }
        return (200, entries[path]) if entries.get(path) else (400, "")

    def _log_in(self, form):
        if form["grant_type"] == "urn:ietf:params:oauth:grant-type:jwt-bearer":
            signing_input, _, signature = form["assertion"].rpartition(".")
            self.public_key.verify(_decoded(signature), signing_input.encode(), padding.PKCS1v15(), hashes.SHA256())
            self.claims = [json.loads(_decoded(part)) for part in signing_input.split(".")]
        elif form["client_secret"] != CLIENT_SECRET or form.get("refresh_token", REFRESH_TOKEN) != REFRESH_TOKEN:
            return 401, {"error": "invalid_client", "error_description": f"{form['client_secret']} is wrong"}
        return 200, {"access_token": self.token, "expires_in": 3599}
