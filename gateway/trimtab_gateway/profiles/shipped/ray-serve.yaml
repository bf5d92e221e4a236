# Ray Serve's HTTP proxy. It listens before an application is deployed, and answers 404 until then.
apiVersion: trimtab/v1
kind: ServerProfile
name: ray-serve
title: Ray Serve
extends: http # the routes are the application's own
recognise:
  pages:
    - path: /-/routes
      matches: '\A(\{\s*"/[^"]*"\s*:\s*"|Route table is not populated|No replicas are available)'
ready: { path: /-/routes, matches: '"/' }
routes:
  - class: cheap
    match: [GET /-/(routes|healthz)]
