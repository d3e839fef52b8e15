version: v2
clean: true
inputs:
  - directory: ../../proto/api
    paths: [../../proto/api/roost/v1, ../../proto/api/roost/accounts]
plugins:
  - local: protoc-gen-es
    out: src/gen
    opt: [target=ts, import_extension=js]
