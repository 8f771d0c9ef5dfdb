"""A registry client for pulling and pushing, following the OCI distribution specification.

Other packages use `Registries` (client.py). From a name to a layer on the disk:

    configuration   registries.conf(5) ──► endpoints of a name: mirrors, then the registry itself
    mirror_logins   auth.json ──► this node's credentials for a mirror
    proxies         HTTPS_PROXY, NO_PROXY ──► the proxy of a request (socks: SOCKS proxies)
    trust           certs.d ──► trusted certificate authorities
    challenges      WWW-Authenticate of a 401 ──► authorization: credentials or a token, renewed before expiry
    refused_logins  a refused login ──► not sent again for some seconds
    transport       one request: redirects, refusals ──► failures: error messages
    connections     urllib3: pools, proxies, TLS; in threads that wait for data
    fetching        a blob, resumed over several connections ──► partial_blobs: its file, and how complete it is
    pushing         uploads manifests, and blobs that the registry neither has nor can mount

Why urllib3 and not our own HTTP client: ours took 0.47 s of CPU time for 300 MB, urllib3 0.52 s (0.52 and 0.54 s for
four times 75 MB). Ours used 1.9 MiB less memory, so urllib3 is loaded only when this node first contacts a registry.
"""
