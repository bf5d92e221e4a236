"""Compare three load balancers with identical requests on identical fleets of real HTTP servers."""
