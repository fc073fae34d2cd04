"""`/v1/snapshot`: saves the cluster's state as an archive, and restores it."""

from __future__ import annotations

from urllib.parse import quote

from pyconsul_agent.agent.delegate import Snapshotter
from pyconsul_agent.interfaces.http.params import Defaults, meta_headers, request_datacenter, request_token
from pyconsul_agent.interfaces.http.server.message import Request, Response
from pyconsul_agent.interfaces.http.server.routes import Route, checked_by_servers
from pyconsul_agent.structs.requests import SnapshotRequest
from pyconsul_agent.structs.snapshot import BACKUP_HEADER, RESTORE, SAVE, empty_archive


class Snapshot:
    """Saves and restores snapshot archives."""

    def __init__(self, snapshotter: Snapshotter, defaults: Defaults) -> None:
        self._snapshotter = snapshotter
        self._defaults = defaults

    def routes(self) -> list[Route]:
        methods = (("GET", self.save), ("PUT", self.restore))
        return [Route("/v1/snapshot", methods, checked_by_servers("acl:write"), body_bytes_max=None)]

    def _build_request(self, request: Request, op: int) -> SnapshotRequest:
        return SnapshotRequest(
            datacenter=request_datacenter(request, self._defaults),
            token=request_token(request, self._defaults),
            allow_stale="stale" in request.query,
            op=op,
            skip_backup="skip-backup" in request.query,
        )

    async def save(self, request: Request) -> Response:
        """Return a snapshot of the whole state; with `stale`, from any server."""
        reply = await self._snapshotter.snapshot(self._build_request(request, SAVE), empty_archive())
        headers = meta_headers(reply.response)
        return Response(200, content_type="application/x-gzip", headers=headers, stream=reply.archive, finite=True)

    async def restore(self, request: Request) -> Response:
        """Replace the whole state with a snapshot. `X-Pyconsul-Backup` names the backup of the replaced state."""
        assert request.body_stream is not None, "this route must have a streaming body"
        reply = await self._snapshotter.snapshot(self._build_request(request, RESTORE), request.body_stream)
        await reply.archive.aclose()
        # compat: match Consul's response, unless the caller asks for the backup's name or the cluster uses enrollment,
        # which Consul does not have.
        if not (reply.response.backup.endswith(".backup") or "name-backup" in request.query):
            return Response()
        return Response(headers={BACKUP_HEADER: quote(reply.response.backup, safe="/:", errors="replace")})
