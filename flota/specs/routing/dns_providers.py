"""The providers of dns-lexicon that `--acme-dns-provider` accepts.

They are listed here because only the ACME client's process imports the library. Those whose extra libraries flota
lacks are left out, and so is `auto`, which guesses the provider with nslookup.
"""

_NAMES = """
aliyun arvancloud aurora azure cloudflare cloudns cloudxns conoha constellix ddns desec devnomads digitalocean
dinahosting directadmin dnsimple dnsmadeeasy dnspark dnspod dnsservices dreamhost duckdns dynu easydns easyname euserv
exoscale flexibleengine gandi gehirn glesys godaddy googleclouddns gratisdns henet hetzner hostingde hover httpnet
infoblox infomaniak internetbs inwx ionos joker linode linode4 luadns memset misaka mythicbeasts namecheap namecom
namesilo netcup nfsn njalla nsone onapp online ovh plesk pointhq porkbun powerdns rackspace rage4 rcodezero regfish
route53 safedns sakuracloud scaleway timeweb transip ultradns valuedomain vercel vultr wedos yandex yandexcloud zeit
zilore zonomi
"""
DNS_PROVIDERS = tuple(_NAMES.split())
