# Lets buf resolve the admin API's imports from the public API; see web/buf.gen.yaml.
version: v2
modules:
  - path: api
  - path: internal
