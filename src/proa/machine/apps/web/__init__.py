"""The proxy that answers the domains of all applications, and their certificates.

proxy                 run Caddy from ``proxy_image``, and point it to services
caddy                 its configuration; ``handover`` keeps connections during a reload
forwarding            a visitor's address and scheme, and the headers that nobody may forge
relay                 the routes by which the proxies of a fleet pass on requests
destinations          where requests go in a fleet; ``hosts`` tells Caddy
fallback              which other copies work
moved                 where an application has gone, and when its forwarding ends
holds                 let requests wait during a move, and count them
draining              refuse connections around a reboot (proa-apps-web.service)
liveness              whether Caddy itself answers
acme                  the account that an application's machines share
dns_proof             whether an authority would reach the application under a name
certificate_gate      when the first certificate of a name may be requested
certificate_requests  get missing certificates from the authority or another machine
certificates          why one is missing, or is not renewed
"""

DIRECTORY = "/var/lib/proa/proxy"
