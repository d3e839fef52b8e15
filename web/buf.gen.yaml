# Generates the admin API's types for the operator console.
version: v2
clean: true
inputs:
  - directory: ../proto
    types: [roost.admin.v1.Admin]
plugins:
  - local: protoc-gen-es
    out: src/console/gen
    opt: [target=ts]
    include_imports: true
