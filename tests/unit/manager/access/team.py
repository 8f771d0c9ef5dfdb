"""The leader's services for users and sessions on a real store, with a clock that tests set."""

import copy
import datetime
from contextlib import asynccontextmanager

from flota.manager.access.sessions import Sessions
from flota.manager.access.trust import ClusterTrust
from flota.manager.access.users import Users
from flota.manager.ca import rotation
from flota.rpc.auth.authentication import CertificateAuthenticator
from flota.rpc.auth.key_requests import create_request
from flota.rpc.errors import NotFound
from flota.specs.access.dashboard import parse_group
from flota.v1.sessions_pb2 import GetSessionRequest, OpenSessionRequest
from flota.v1.specs_pb2 import CaConfig
from flota.v1.users_pb2 import CreateUserRequest, InviteUserRequest, RemoveUserRequest, UpdateUserRequest, UserRole

VIEWER, OPERATOR, ADMIN = UserRole.USER_ROLE_VIEWER, UserRole.USER_ROLE_OPERATOR, UserRole.USER_ROLE_ADMIN
HOUR, DAY = 3600, 86400
ISSUER = "https://id.example.com"


def new_csr():
    return create_request()[0]


class Team:
    def __init__(self, cluster):
        self.cluster = cluster
        self.store = cluster.store
        self.time = datetime.datetime.now(datetime.UTC).replace(microsecond=0)
        self.users = Users(self.store, clock=self)
        self.sessions = Sessions(self.store, clock=self)
        self.authenticate = CertificateAuthenticator(ClusterTrust(self.store, b""), lambda: self.time)

    def now(self):
        return self.time.timestamp()

    def advance(self, seconds):
        self.time += datetime.timedelta(seconds=seconds)

    @asynccontextmanager
    async def changing_cluster(self):
        changed = copy.deepcopy(self.store.cluster)
        yield changed
        await self.cluster.put(changed)

    async def route_dashboard(self):
        """Give the dashboard a route, and single sign-on with the admins' group `ops`."""
        async with self.changing_cluster() as cluster:
            dashboard = cluster.spec.dashboard
            dashboard.port = 8443
            dashboard.route = "admin.example.com"
            dashboard.sign_on.issuer = ISSUER
            dashboard.sign_on.groups.append(parse_group("ops=admin"))

    async def rotate_root(self):
        async with self.changing_cluster() as cluster:
            rotation.begin(cluster.root_ca, CaConfig(), self.time)
            rotation.finish(cluster.root_ca)

    async def create(self, name, role=OPERATOR, **fields):
        """Create a user, and return the certificate."""
        request = CreateUserRequest(name=name, role=role, csr=new_csr(), **fields)
        return (await self.users.CreateUser(request, None)).certificate

    async def invite(self, name, role=OPERATOR, **fields):
        return await self.users.InviteUser(InviteUserRequest(name=name, role=role, **fields), None)

    async def update(self, name, **fields):
        await self.users.UpdateUser(UpdateUserRequest(name=name, **fields), None)

    async def remove(self, name):
        await self.users.RemoveUser(RemoveUserRequest(name=name), None)

    async def open_link(self, link):
        """Return the token of a new session."""
        return (await self.sessions.OpenSession(OpenSessionRequest(link=link), None)).token

    async def sign_on(self, **claims):
        """Return the token of a new session, by default for the admin sue."""
        claims = {"issuer": ISSUER, "subject": "1", "name": "sue", "groups": ["ops"]} | claims
        return (await self.sessions.OpenSession(OpenSessionRequest(claims=claims), None)).token

    async def user_of(self, token):
        """Return the user of a session, or None if it has ended."""
        try:
            return (await self.sessions.GetSession(GetSessionRequest(token=token), None)).session.user
        except NotFound:
            return None
