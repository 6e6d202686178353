# The OpenAPI document of the HTTP API. A node serves it at /openapi.yaml.
openapi: 3.1.0
info:
  title: alluvium
  version: 0.3.0
  description: >-
    The HTTP API of alluvium, a time-series database for device telemetry. A node requires no token
    until one exists. The same port serves Arrow Flight SQL and the files of the web console, which
    this document omits.
  license: {name: Apache-2.0, identifier: Apache-2.0}
servers:
  - url: /
security:
  - bearer: []
  - basic: []
tags:
  - {name: Writes, description: A write is atomic per shard. Its body may be compressed with gzip.}
  - {name: Queries, description: Results are streamed. A late error aborts the transfer.}
  - {name: Databases, description: InfluxDB 2 calls a database a bucket.}
  - {name: Tokens, description: These routes require an admin token for all databases.}
  - {name: Cluster, description: These routes require an admin token for all databases.}
  - {name: Backups, description: These routes require an admin token for all databases.}
  - {name: Probes, description: These routes require no token.}

paths:
  /write:
    post:
      tags: [Writes]
      operationId: writeV1
      summary: Write line protocol, like InfluxDB 1 and QuestDB
      parameters:
        - $ref: "#/components/parameters/db"
        - $ref: "#/components/parameters/rp"
        - $ref: "#/components/parameters/precision"
        - $ref: "#/components/parameters/attributes"
        - $ref: "#/components/parameters/idempotencyKey"
      requestBody: {$ref: "#/components/requestBodies/LineProtocol"}
      responses:
        "204": {description: All points are durable and visible.}
        "400": {$ref: "#/components/responses/InvalidWrite"}
        "429": {$ref: "#/components/responses/Retry"}
        "503": {$ref: "#/components/responses/Retry"}
        default: {$ref: "#/components/responses/Error"}

  /api/v2/write:
    post:
      tags: [Writes]
      operationId: writeV2
      summary: Write line protocol, like InfluxDB 2
      parameters:
        - $ref: "#/components/parameters/bucket"
        - $ref: "#/components/parameters/precision"
        - $ref: "#/components/parameters/attributes"
        - $ref: "#/components/parameters/idempotencyKey"
      requestBody: {$ref: "#/components/requestBodies/LineProtocol"}
      responses:
        "204": {description: All points are durable and visible.}
        "400": {$ref: "#/components/responses/InvalidWrite"}
        "429": {$ref: "#/components/responses/Retry"}
        "503": {$ref: "#/components/responses/Retry"}
        default: {$ref: "#/components/responses/Error"}

  /api/v3/write_lp:
    post:
      tags: [Writes]
      operationId: writeV3
      summary: Write line protocol, like InfluxDB 3
      parameters:
        - $ref: "#/components/parameters/db"
        - $ref: "#/components/parameters/precision"
        - $ref: "#/components/parameters/attributes"
        - $ref: "#/components/parameters/acceptPartial"
        - $ref: "#/components/parameters/framed"
        - $ref: "#/components/parameters/tag"
        - name: field_unit
          in: query
          description: "`NAME=UNIT`, the unit of a field of `table`. Repeatable. The request fails if the field has another unit."
          schema: {type: string}
        - name: table
          in: query
          description: The table of `field_unit`.
          schema: {type: string}
        - $ref: "#/components/parameters/messageLengths"
        - $ref: "#/components/parameters/idempotencyKey"
      requestBody: {$ref: "#/components/requestBodies/LineProtocol"}
      responses:
        "204": {description: All points are durable and visible.}
        "400": {$ref: "#/components/responses/InvalidWrite"}
        "429": {$ref: "#/components/responses/Retry"}
        "503": {$ref: "#/components/responses/Retry"}
        default: {$ref: "#/components/responses/Error"}

  /api/v1/write/json:
    post:
      tags: [Writes]
      operationId: writeJson
      summary: Write JSON records
      parameters:
        - $ref: "#/components/parameters/db"
        - $ref: "#/components/parameters/table"
        - $ref: "#/components/parameters/deviceKey"
        - $ref: "#/components/parameters/tags"
        - $ref: "#/components/parameters/timeKey"
        - $ref: "#/components/parameters/precision"
        - $ref: "#/components/parameters/attributes"
        - $ref: "#/components/parameters/acceptPartial"
        - $ref: "#/components/parameters/framed"
        - $ref: "#/components/parameters/dryRun"
        - $ref: "#/components/parameters/idempotencyKey"
        - $ref: "#/components/parameters/tag"
        - name: key_tag
          in: query
          description: With `framed`, the tag that receives the key of each record.
          schema: {type: string}
        - name: time_format
          in: query
          description: A strftime pattern, such as `%d.%m.%Y %H:%M`.
          schema: {type: string}
        - name: time_zone
          in: query
          description: The zone of times without an offset, such as `Europe/Vienna`, if not UTC.
          schema: {type: string}
        - name: records
          in: query
          description: The key of an array whose elements are the rows. It may pass through other arrays.
          schema: {type: string}
        - name: samples
          in: query
          description: The keys of arrays of consecutive readings, separated by commas.
          schema: {type: string}
        - name: sample_rate
          in: query
          description: The rate of the samples in hertz, or the key that holds it.
          schema: {type: string}
        - $ref: "#/components/parameters/duplicates"
        - name: quoted_numbers
          in: query
          description: The type of a new column whose first value is a number in quotes.
          schema: {type: string, enum: [number, text], default: text}
        - $ref: "#/components/parameters/messageLengths"
        - name: topic_hash
          in: query
          description: >-
            With `framed` or `message_lengths`, a 64-bit hash of the topic in decimal. The time of a
            row that names no device depends on it.
          schema: {type: string}
        - name: format
          in: query
          description: Marks the body as a SenML pack (RFC 8428).
          schema: {type: string, enum: [senml]}
      requestBody:
        description: An object, an array of objects, or one object per line.
        required: true
        content:
          application/json:
            schema:
              oneOf:
                - type: object
                - {type: array, items: {type: object}}
            example: {device_id: p1, battery: 71.5}
          application/senml+json:
            schema: {type: array, items: {type: object}}
      responses:
        "200": {$ref: "#/components/responses/DryRun"}
        "204": {description: All points are durable and visible.}
        "400": {$ref: "#/components/responses/InvalidWrite"}
        "429": {$ref: "#/components/responses/Retry"}
        "503": {$ref: "#/components/responses/Retry"}
        default: {$ref: "#/components/responses/Error"}

  /api/v1/write/arrow:
    post:
      tags: [Writes]
      operationId: writeArrow
      summary: Write an Arrow IPC stream
      parameters:
        - $ref: "#/components/parameters/db"
        - $ref: "#/components/parameters/table"
        - $ref: "#/components/parameters/deviceKey"
        - $ref: "#/components/parameters/tags"
        - $ref: "#/components/parameters/timeKey"
        - $ref: "#/components/parameters/duplicates"
        - $ref: "#/components/parameters/precision"
        - $ref: "#/components/parameters/attributes"
        - $ref: "#/components/parameters/acceptPartial"
        - $ref: "#/components/parameters/dryRun"
        - $ref: "#/components/parameters/idempotencyKey"
      requestBody:
        required: true
        content:
          application/vnd.apache.arrow.stream:
            schema: {type: string, format: binary}
      responses:
        "200": {$ref: "#/components/responses/DryRun"}
        "204": {description: All points are durable and visible.}
        "400": {$ref: "#/components/responses/InvalidWrite"}
        "429": {$ref: "#/components/responses/Retry"}
        "503": {$ref: "#/components/responses/Retry"}
        default: {$ref: "#/components/responses/Error"}

  /api/v1/prom/write:
    post:
      tags: [Writes]
      operationId: writePrometheus
      summary: Write samples with Prometheus remote write 1.0
      parameters:
        - $ref: "#/components/parameters/db"
        - $ref: "#/components/parameters/databaseHeader"
      requestBody:
        description: A `prometheus.WriteRequest`, compressed as one block of Snappy.
        content:
          application/x-protobuf:
            schema: {type: string, format: binary}
      responses:
        "204": {description: All samples are durable and visible.}
        "400": {$ref: "#/components/responses/InvalidWrite"}
        "429": {$ref: "#/components/responses/Retry"}
        "503": {$ref: "#/components/responses/Retry"}
        default: {$ref: "#/components/responses/Error"}

  /v1/metrics:
    post:
      tags: [Writes]
      operationId: writeOtlp
      summary: Write OpenTelemetry metrics with OTLP/HTTP
      parameters:
        - $ref: "#/components/parameters/db"
        - $ref: "#/components/parameters/databaseHeader"
      requestBody:
        description: An `ExportMetricsServiceRequest`, optionally with gzip.
        content:
          application/x-protobuf:
            schema: {type: string, format: binary}
          application/json:
            schema: {type: object}
      responses:
        "200":
          description: >-
            An `ExportMetricsServiceResponse`. All points are durable and visible, except those that
            its `partial_success` counts. It has the encoding of the request.
          content:
            application/x-protobuf: {}
            application/json: {}
        default:
          description: >-
            A `google.rpc.Status` in the encoding of the request, or a JSON error if the request is not
            valid HTTP. A 429 or 503 may be retried after `Retry-After`.
          content:
            application/x-protobuf: {}
            application/json: {}

  /sql:
    parameters:
      - $ref: "#/components/parameters/db"
      - $ref: "#/components/parameters/params"
      - $ref: "#/components/parameters/format"
      - $ref: "#/components/parameters/timeout"
      - $ref: "#/components/parameters/partial"
      - $ref: "#/components/parameters/consistency"
      - $ref: "#/components/parameters/maxLag"
    get:
      tags: [Queries]
      operationId: querySql
      summary: Run a read-only SQL statement
      parameters:
        - $ref: "#/components/parameters/q"
      responses:
        "200": {$ref: "#/components/responses/Rows"}
        default: {$ref: "#/components/responses/QueryError"}
    post:
      tags: [Queries]
      operationId: executeSql
      summary: Run any SQL statement
      parameters:
        - $ref: "#/components/parameters/irreversible"
      requestBody:
        required: true
        content:
          text/plain:
            schema: {type: string}
            example: SELECT battery FROM phone
      responses:
        "200": {$ref: "#/components/responses/Rows"}
        "204": {$ref: "#/components/responses/Preview"}
        default: {$ref: "#/components/responses/QueryError"}

  /api/v3/query_sql:
    parameters:
      - $ref: "#/components/parameters/db"
      - $ref: "#/components/parameters/params"
      - $ref: "#/components/parameters/format"
      - $ref: "#/components/parameters/timeout"
      - $ref: "#/components/parameters/partial"
      - $ref: "#/components/parameters/consistency"
      - $ref: "#/components/parameters/maxLag"
    get:
      tags: [Queries]
      operationId: querySqlV3
      summary: Run a read-only SQL statement, like InfluxDB 3
      parameters:
        - $ref: "#/components/parameters/q"
      responses:
        "200": {$ref: "#/components/responses/Rows"}
        default: {$ref: "#/components/responses/QueryError"}
    post:
      tags: [Queries]
      operationId: executeSqlV3
      summary: Run any SQL statement, like InfluxDB 3
      parameters:
        - $ref: "#/components/parameters/irreversible"
      requestBody: {$ref: "#/components/requestBodies/Query"}
      responses:
        "200": {$ref: "#/components/responses/Rows"}
        "204": {$ref: "#/components/responses/Preview"}
        default: {$ref: "#/components/responses/QueryError"}

  /api/v3/query_influxql:
    parameters:
      - $ref: "#/components/parameters/db"
      - $ref: "#/components/parameters/params"
      - $ref: "#/components/parameters/format"
      - $ref: "#/components/parameters/timeout"
      - $ref: "#/components/parameters/partial"
      - $ref: "#/components/parameters/consistency"
      - $ref: "#/components/parameters/maxLag"
    get:
      tags: [Queries]
      operationId: queryInfluxqlV3
      summary: Run InfluxQL from the URL, like InfluxDB 3
      parameters:
        - $ref: "#/components/parameters/q"
      responses:
        "200": {$ref: "#/components/responses/Rows"}
        default: {$ref: "#/components/responses/QueryError"}
    post:
      tags: [Queries]
      operationId: executeInfluxqlV3
      summary: Run InfluxQL from the body, like InfluxDB 3
      requestBody: {$ref: "#/components/requestBodies/Query"}
      responses:
        "200": {$ref: "#/components/responses/Rows"}
        default: {$ref: "#/components/responses/QueryError"}

  /query:
    parameters:
      - $ref: "#/components/parameters/db"
      - $ref: "#/components/parameters/rp"
      - $ref: "#/components/parameters/params"
      - $ref: "#/components/parameters/timeout"
      - $ref: "#/components/parameters/partial"
      - $ref: "#/components/parameters/consistency"
      - $ref: "#/components/parameters/maxLag"
      - name: epoch
        in: query
        description: The unit of the times in the result.
        schema: {type: string, enum: [rfc3339, ns, us, ms, s, m, h], default: rfc3339}
      - name: chunked
        in: query
        description: Splits the response into a sequence of documents.
        schema: {type: boolean, default: false}
      - name: chunk_size
        in: query
        description: The number of rows per chunk.
        schema: {type: integer, minimum: 1, default: 10000}
    get:
      tags: [Queries]
      operationId: queryInfluxql
      summary: Run InfluxQL from the URL, like InfluxDB 1
      parameters:
        - $ref: "#/components/parameters/q"
      responses:
        "200": {$ref: "#/components/responses/InfluxqlResults"}
        default: {$ref: "#/components/responses/QueryError"}
    post:
      tags: [Queries]
      operationId: executeInfluxql
      summary: Run InfluxQL from a form, like InfluxDB 1
      requestBody:
        required: true
        content:
          application/x-www-form-urlencoded:
            schema:
              type: object
              required: [q]
              properties:
                q: {type: string}
            example: {q: SHOW MEASUREMENTS}
      responses:
        "200": {$ref: "#/components/responses/InfluxqlResults"}
        default: {$ref: "#/components/responses/QueryError"}

  /api/v2/query:
    get:
      tags: [Queries]
      operationId: queryFlux
      summary: Reject Flux, which is not supported
      responses:
        default: {$ref: "#/components/responses/Error"}
    post:
      tags: [Queries]
      operationId: executeFlux
      summary: Reject Flux, which is not supported
      responses:
        default: {$ref: "#/components/responses/Error"}

  /api/v1/devices/{device}/{table}:
    get:
      tags: [Queries]
      operationId: getDeviceRows
      summary: Read the rows of one device
      description: >-
        Requires `read` permission, or the device's token with the claim `read_from`. A token with a
        scope receives only the rows within it. A device token reads the tables and the views that its
        issuer lists.
      parameters:
        - {name: device, in: path, required: true, schema: {type: string}, example: p1}
        - name: table
          in: path
          required: true
          description: A table, or a view that selects the device tag and a timestamp named `time`.
          schema: {type: string}
          example: phone
        - name: db
          in: query
          description: The database. The default is that of the token.
          schema: {type: string}
          example: home
        - name: from
          in: query
          description: The first time, in RFC 3339 or as a Unix time.
          schema: {type: string}
        - name: to
          in: query
          description: The end of the range, which is excluded.
          schema: {type: string}
        - name: fields
          in: query
          description: Field names, separated by commas. The default is all.
          schema: {type: string}
        - name: every
          in: query
          description: Averages the numeric fields in UTC buckets of this width. A view does not take it.
          schema: {type: string}
          example: 5m
      responses:
        "200":
          description: At most 10,000 rows, oldest first.
          content:
            application/json:
              schema: {type: array, items: {type: object}}
        default: {$ref: "#/components/responses/QueryError"}

  /api/v1/export/plan:
    parameters:
      - $ref: "#/components/parameters/db"
      - name: table
        in: query
        description: The tables to describe. The default is all of them.
        schema: {type: array, items: {type: string}}
    get:
      tags: [Queries]
      operationId: describeExport
      summary: Describe tables (internal to `alluvium export`)
      description: Requires `read` permission, without a scope.
      parameters:
        - name: erased_after
          in: query
          description: Adds the hashed ids of the devices of the erasures after this one.
          schema: {type: integer, minimum: 0}
      responses:
        "200":
          description: The ids, columns and retention cutoffs of the tables.
          content:
            application/json:
              schema: {type: object}
        default: {$ref: "#/components/responses/QueryError"}
    post:
      tags: [Queries]
      operationId: planExport
      summary: Flush all shards, and describe the days of tables (internal to `alluvium export`)
      description: Requires `read` permission, without a scope. It adds a mark to the history of exports.
      parameters:
        - name: days
          in: query
          description: If `false`, only the mark is added.
          schema: {type: boolean, default: true}
      responses:
        "200":
          description: The same, with a fingerprint of each day.
          content:
            application/json:
              schema: {type: object}
        default: {$ref: "#/components/responses/QueryError"}

  /api/v1/tail:
    get:
      tags: [Queries]
      operationId: tailRows
      summary: Receive rows as they are committed
      description: >-
        Requires `read` permission. Earlier rows are not replayed. A token with a scope receives only
        the rows within it.
      parameters:
        - name: db
          in: query
          description: The database. The default is that of the token.
          schema: {type: string}
          example: home
        - name: table
          in: query
          required: true
          description: The table, or `*` for all tables. Each event then has the members `table` and `row`.
          schema: {type: string}
          example: phone
        - name: tag
          in: query
          description: "`NAME=VALUE`. A row must have one of the values of each name."
          schema: {type: array, maxItems: 100, items: {type: string}}
          example: [device_id=p1]
      responses:
        "200":
          description: >-
            Server-Sent Events. An event without a type is one row as a JSON object. An event `gap`
            stands where rows may be missing.
          content:
            text/event-stream:
              schema: {type: string}
        default: {$ref: "#/components/responses/QueryError"}

  /api/v2/delete:
    post:
      tags: [Databases]
      operationId: deleteRows
      summary: Delete rows, like InfluxDB 2
      description: Requires `admin` permission, and either `bucket` or `bucketID`.
      parameters:
        - $ref: "#/components/parameters/bucket"
        - $ref: "#/components/parameters/idempotencyKey"
        - name: bucketID
          in: query
          description: The ID of the bucket.
          schema: {type: string}
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [start, stop]
              additionalProperties: false
              properties:
                start: {type: string, format: date-time, description: The first time to delete.}
                stop: {type: string, format: date-time, description: The last time to delete.}
                predicate:
                  type: string
                  description: '`tag="value"` and `tag!="value"`, joined by `AND`.'
            example:
              start: "2026-01-01T00:00:00Z"
              stop: "2026-01-02T00:00:00Z"
              predicate: _measurement="phone" AND device_id="p1"
      responses:
        "204": {description: The rows are deleted.}
        default: {$ref: "#/components/responses/Error"}

  /api/v3/configure/database:
    get:
      tags: [Databases]
      operationId: listDatabases
      summary: List databases, and their other retention policies as `D/P`
      parameters:
        - name: policies
          in: query
          description: Adds the default policies of databases that have more than `autogen`.
          schema: {type: string, enum: [all]}
      responses:
        "200":
          description: The databases that the token may use.
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  required: ["iox::database"]
                  properties:
                    "iox::database": {type: string}
        default: {$ref: "#/components/responses/Error"}
    post:
      tags: [Databases]
      operationId: createDatabase
      summary: Create a database
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [db]
              additionalProperties: false
              properties:
                db: {type: string}
                retention_period: {type: string, description: Rows never expire without it.}
            example: {db: garden, retention_period: 90d}
      responses:
        "200": {description: The database is created.}
        default: {$ref: "#/components/responses/Error"}
    delete:
      tags: [Databases]
      operationId: dropDatabase
      summary: Drop a database, or the retention policy `D/P`
      parameters:
        - {name: db, in: query, required: true, schema: {type: string}, example: garden}
      responses:
        "200": {description: The database is dropped.}
        default: {$ref: "#/components/responses/Error"}

  /api/v2/orgs:
    get:
      tags: [Databases]
      operationId: listOrganizations
      summary: Return one organization, with the requested name
      parameters:
        - {name: org, in: query, schema: {type: string, default: alluvium}}
      responses:
        "200":
          description: The only organization.
          content:
            application/json:
              schema:
                type: object
                required: [orgs]
                properties:
                  orgs: {type: array, items: {type: object, required: [id, name]}}
        default: {$ref: "#/components/responses/Error"}

  /api/v2/buckets:
    get:
      tags: [Databases]
      operationId: listBuckets
      summary: List buckets by ID
      parameters:
        - {name: name, in: query, schema: {type: string}}
        - {name: id, in: query, schema: {type: string}}
        - name: after
          in: query
          description: The last ID of the previous page.
          schema: {type: string}
        - {name: offset, in: query, schema: {type: integer, minimum: 0}}
        - {name: limit, in: query, schema: {type: integer, minimum: 0}}
      responses:
        "200":
          description: The buckets that the token may use.
          content:
            application/json:
              schema:
                type: object
                required: [buckets, links]
                properties:
                  buckets: {type: array, items: {$ref: "#/components/schemas/Bucket"}}
                  links: {type: object, additionalProperties: {type: string}}
        default: {$ref: "#/components/responses/Error"}
    post:
      tags: [Databases]
      operationId: createBucket
      summary: Create a bucket
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [name]
              properties:
                name: {type: string}
                retentionRules: {$ref: "#/components/schemas/RetentionRules"}
            example: {name: office, retentionRules: [{everySeconds: 3600}]}
      responses:
        "201": {$ref: "#/components/responses/Bucket"}
        default: {$ref: "#/components/responses/Error"}

  /api/v2/buckets/{id}:
    parameters:
      - {name: id, in: path, required: true, schema: {type: string}, example: "0000000000000001"}
    get:
      tags: [Databases]
      operationId: getBucket
      summary: Return one bucket
      responses:
        "200": {$ref: "#/components/responses/Bucket"}
        default: {$ref: "#/components/responses/Error"}
    patch:
      tags: [Databases]
      operationId: updateBucket
      summary: Change the retention of a bucket
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              properties:
                retentionRules: {$ref: "#/components/schemas/RetentionRules"}
            example: {retentionRules: [{everySeconds: 0}]}
      responses:
        "200": {$ref: "#/components/responses/Bucket"}
        default: {$ref: "#/components/responses/Error"}

  /api/v3/configure/token:
    get:
      tags: [Tokens]
      operationId: listTokens
      summary: List access tokens
      responses:
        "200":
          description: All tokens, without their secrets.
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/Token"}}
        default: {$ref: "#/components/responses/Error"}
    post:
      tags: [Tokens]
      operationId: createToken
      summary: Create an access token
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [name, permissions]
              additionalProperties: false
              properties:
                name: {type: string}
                permissions: {$ref: "#/components/schemas/Permissions"}
                database: {type: string, description: The default is all databases.}
                expires: {type: string, description: The lifetime. The default is unlimited.}
                scope: {$ref: "#/components/schemas/Scope"}
                query_timeout:
                  type: string
                  description: >-
                    The default and maximum timeout of the token's statements, up to 24h. Without it, a
                    token with a scope has the setting query_timeout as its maximum.
            example: {name: gateway, permissions: [write], database: home, expires: 90d}
      responses:
        "201":
          description: The token, with its secret.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Token"}
        default: {$ref: "#/components/responses/Error"}
    delete:
      tags: [Tokens]
      operationId: revokeToken
      summary: Revoke an access token
      parameters:
        - {name: name, in: query, required: true, schema: {type: string}, example: gateway}
      responses:
        "204": {description: The token is revoked.}
        default: {$ref: "#/components/responses/Error"}

  /api/v3/configure/issuer:
    get:
      tags: [Tokens]
      operationId: listIssuers
      summary: List the issuers of device tokens
      responses:
        "200":
          description: All issuers.
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/Issuer"}}
        default: {$ref: "#/components/responses/Error"}
    post:
      tags: [Tokens]
      operationId: createIssuer
      summary: Create an issuer
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [name, database, tables, public_key]
              additionalProperties: false
              properties:
                name: {type: string}
                database: {type: string}
                tables: {type: array, minItems: 1, items: {type: string}}
                views: {type: array, items: {type: string}, description: The views that its devices may read.}
                public_key: {type: string, description: The key in PEM format.}
                scope_tag: {type: string, description: The tag whose value is the claim scope_value.}
                max_lifetime: {type: string, default: 365d6h}
                requests_per_second: {type: integer, minimum: 1, default: 1000}
                bytes_per_second: {type: integer, minimum: 1, default: 4194304}
            example:
              name: vendor
              database: home
              tables: [phone]
              public_key: |
                -----BEGIN PUBLIC KEY-----
                MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAESF/rCd43NXZ2reE9YIuEXLknPJif
                82lK7DPhG9cgBNN7dbu+hYffjCac4cD90dqob6ZCk+u8UaYUukWNiiMx3g==
                -----END PUBLIC KEY-----
      responses:
        "201":
          description: The issuer.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Issuer"}
        default: {$ref: "#/components/responses/Error"}
    patch:
      tags: [Tokens]
      operationId: updateIssuer
      summary: Make one change to an issuer
      parameters:
        - {name: name, in: query, required: true, schema: {type: string}, example: vendor}
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                deny: {type: string, description: A device whose tokens are revoked.}
                add_key: {type: string, description: A public key in PEM format.}
                remove_key: {type: string, description: The ID of a key.}
                alter:
                  type: object
                  additionalProperties: false
                  properties:
                    tables: {type: array, minItems: 1, items: {type: string}}
                    views: {type: array, items: {type: string}, description: Replaces the list of views.}
                    requests_per_second: {type: integer, minimum: 1}
                    bytes_per_second: {type: integer, minimum: 1}
              minProperties: 1
              maxProperties: 1
            example: {deny: p1}
      responses:
        "204": {description: The issuer is changed.}
        default: {$ref: "#/components/responses/Error"}
    delete:
      tags: [Tokens]
      operationId: revokeIssuer
      summary: Revoke an issuer
      parameters:
        - {name: name, in: query, required: true, schema: {type: string}, example: vendor}
      responses:
        "204": {description: The issuer is revoked.}
        default: {$ref: "#/components/responses/Error"}

  /cluster/v1/status:
    get:
      tags: [Cluster]
      operationId: getClusterStatus
      summary: List nodes and shards
      responses:
        "200":
          description: The state of the cluster, as seen from this node.
          content:
            application/json:
              schema:
                type: object
                required: [cluster, cluster_version, nodes, shards, health]
                properties:
                  cluster: {type: string, description: The ID of the cluster.}
                  cluster_version: {type: integer}
                  nodes: {type: array, items: {$ref: "#/components/schemas/Node"}}
                  shards: {type: array, items: {$ref: "#/components/schemas/Shard"}}
                  metadata_voters: {type: [array, "null"], items: {type: string}}
                  health: {description: The health of the cluster as a whole.}
        default: {$ref: "#/components/responses/Error"}

  /cluster/v1/move:
    post:
      tags: [Cluster]
      operationId: moveReplica
      summary: Start moving a replica
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [shard, to]
              additionalProperties: false
              properties:
                shard: {$ref: "#/components/schemas/ShardId"}
                to: {type: string, description: The node that receives the replica.}
                from: {type: string, description: The node that loses its replica.}
            example: {shard: 3, to: s4, from: s1}
      responses:
        "202":
          description: The move has started.
          content:
            application/json:
              schema:
                type: object
                required: [placed, leads_already]
                properties:
                  placed: {type: array, items: {type: string}, description: The new placement.}
                  leads_already: {type: boolean}
        default: {$ref: "#/components/responses/Error"}

  /cluster/v1/split:
    post:
      tags: [Cluster]
      operationId: splitShard
      summary: Start splitting a shard
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [shard]
              additionalProperties: false
              properties:
                shard: {$ref: "#/components/schemas/ShardId"}
                at: {type: [string, integer], description: The first routing hash of the new shard.}
            example: {shard: 0}
      responses:
        "202":
          description: The split has started.
          content:
            application/json:
              schema:
                type: object
                required: [new_shard]
                properties:
                  new_shard: {$ref: "#/components/schemas/ShardId"}
        default: {$ref: "#/components/responses/Error"}

  /cluster/v1/drain:
    post:
      tags: [Cluster]
      operationId: drainNode
      summary: Start or cancel the drain of a node
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [node]
              additionalProperties: false
              properties:
                node: {type: string}
                stop: {type: boolean, default: false, description: Cancels the drain.}
            example: {node: s3}
      responses:
        "202": {description: The node's state is changed.}
        default: {$ref: "#/components/responses/Error"}

  /cluster/v1/transfer_leadership:
    post:
      tags: [Cluster]
      operationId: transferLeadership
      summary: Transfer this node's leaderships
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [timeout_ms]
              additionalProperties: false
              properties:
                timeout_ms: {type: integer, minimum: 0}
            example: {timeout_ms: 60000}
      responses:
        "204": {description: The node leads no group.}
        default: {$ref: "#/components/responses/Error"}

  /cluster/v1/recover:
    post:
      tags: [Cluster]
      operationId: recover
      summary: Recover from loss of quorum, or take over the object store
      description: Recovery may lose data. Set one of `shard`, `metadata` and `object_store`.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [accept_loss]
              additionalProperties: false
              properties:
                shard: {$ref: "#/components/schemas/ShardId"}
                metadata: {type: boolean}
                object_store: {type: boolean}
                accept_loss: {type: boolean, description: It must be true.}
      responses:
        "200":
          description: The report of the recovery.
          content:
            application/json:
              schema: {type: object}
        default: {$ref: "#/components/responses/Error"}

  /cluster/v1/backup/progress:
    post:
      tags: [Backups]
      operationId: reportBackupProgress
      summary: Record the progress of a backup (internal to `alluvium backup`)
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [id, state, files, bytes, copied_bytes]
              additionalProperties: false
              properties:
                id: {type: string}
                state: {type: string, enum: [running, complete, failed]}
                files: {type: integer, minimum: 0}
                bytes: {type: integer, minimum: 0}
                copied_bytes: {type: integer, minimum: 0}
      responses:
        "204": {description: The progress is recorded.}
        default: {$ref: "#/components/responses/Error"}

  /cluster/v1/backup/snapshot:
    post:
      tags: [Backups]
      operationId: createBackupSnapshot
      summary: Take the snapshot of a backup (internal to `alluvium backup`)
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [id]
              additionalProperties: false
              properties:
                id: {type: string}
                kept:
                  description: >-
                    The shards that have a snapshot, each with the version of its range. If this is
                    present, the index omits them and the shards that fail.
                  type: array
                  items: {type: array, minItems: 2, maxItems: 2, items: {type: integer, minimum: 0}}
      responses:
        "200":
          description: The index of the backup.
          content:
            application/json:
              schema: {type: object}
        default: {$ref: "#/components/responses/Error"}

  /cluster/v1/backup/file:
    post:
      tags: [Backups]
      operationId: readBackupFile
      summary: Read a file of a snapshot (internal to `alluvium backup`)
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [id, file]
              additionalProperties: false
              properties:
                id: {type: string}
                file:
                  type: object
                  required: [shard, node, checksum, bytes]
                  properties:
                    shard: {$ref: "#/components/schemas/ShardId"}
                    node: {type: integer, minimum: 0}
                    checksum: {type: integer, minimum: 0}
                    bytes: {type: integer, minimum: 0}
      responses:
        "200":
          description: The file.
          content:
            application/vnd.apache.parquet: {}
        default: {$ref: "#/components/responses/Error"}

  /cluster/v1/restore/begin:
    post:
      tags: [Backups]
      operationId: beginRestore
      summary: Create a hidden database (internal to `alluvium restore`)
      requestBody:
        required: true
        content:
          application/json:
            schema: {type: object}
      responses:
        "200":
          description: The run, which may continue an interrupted one.
          content:
            application/json:
              schema:
                type: object
                required: [id]
                properties:
                  id: {type: integer, minimum: 0}
                  copied_through: {}
                  follows_original: {type: boolean}
        default: {$ref: "#/components/responses/Error"}

  /cluster/v1/restore/rows:
    post:
      tags: [Backups]
      operationId: storeRestoredBatches
      summary: Store rows and states (internal to `alluvium restore`)
      parameters:
        - {name: id, in: query, required: true, schema: {type: integer, minimum: 0}}
      requestBody:
        required: true
        content:
          application/octet-stream: {}
      responses:
        "200":
          description: The number of stored rows.
          content:
            application/json:
              schema:
                type: object
                required: [rows]
                properties:
                  rows: {type: integer, minimum: 0}
        default: {$ref: "#/components/responses/Error"}

  /cluster/v1/restore/progress:
    post:
      tags: [Backups]
      operationId: reportRestoreProgress
      summary: Record the progress of a run (internal to `alluvium restore`)
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [id, through]
              additionalProperties: false
              properties:
                id: {type: integer, minimum: 0}
                through: {type: object}
      responses:
        "200":
          description: The progress is recorded.
          content:
            application/json:
              schema: {type: object}
        default: {$ref: "#/components/responses/Error"}

  /cluster/v1/restore/finish:
    post:
      tags: [Backups]
      operationId: finishRestore
      summary: Make the database visible (internal to `alluvium restore`)
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [id]
              additionalProperties: false
              properties:
                id: {type: integer, minimum: 0}
      responses:
        "200":
          description: The retention policies whose retention is paused.
          content:
            application/json:
              schema:
                type: object
                required: [paused]
                properties:
                  paused: {type: array, items: {type: string}}
        default: {$ref: "#/components/responses/Error"}

  /cluster/v1/restore/resume_retention:
    post:
      tags: [Backups]
      operationId: resumeDatabaseRetention
      summary: Resume the retention of one restored database
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [db]
              additionalProperties: false
              properties:
                db: {type: string}
      responses:
        "200":
          description: The retention policies whose retention has resumed.
          content:
            application/json:
              schema:
                type: object
                required: [databases]
                properties:
                  databases: {type: array, items: {type: string}}
        default: {$ref: "#/components/responses/Error"}

  /cluster/v1/resume_retention:
    post:
      tags: [Backups]
      operationId: resumeRetention
      summary: Resume retention after a restore
      responses:
        "200":
          description: The databases whose retention has resumed.
          content:
            application/json:
              schema:
                type: object
                required: [databases]
                properties:
                  databases: {type: array, items: {type: string}}
        default: {$ref: "#/components/responses/Error"}

  /ping:
    parameters:
      - {name: verbose, in: query, schema: {type: boolean, default: false}}
    get:
      tags: [Probes]
      operationId: ping
      summary: Check that the node responds
      description: The header `alluvium-cluster-hash` identifies the cluster. A restore changes it.
      security: []
      responses:
        "200": {$ref: "#/components/responses/Version"}
        "204": {description: The node responds.}
        default: {$ref: "#/components/responses/Error"}
    post:
      tags: [Probes]
      operationId: pingWithPost
      summary: Check that the node responds
      security: []
      responses:
        "200": {$ref: "#/components/responses/Version"}
        "204": {description: The node responds.}
        default: {$ref: "#/components/responses/Error"}

  /health:
    get:
      tags: [Probes]
      operationId: getHealth
      summary: Check that the node has started
      security: []
      responses:
        "200":
          description: The node has started.
          content:
            application/json:
              schema:
                type: object
                required: [status, version]
                properties:
                  status: {type: string, const: pass}
                  version: {type: string}
            text/plain: {}
        default: {$ref: "#/components/responses/Error"}

  /ready:
    get:
      tags: [Probes]
      operationId: getReadiness
      summary: Check that the node is ready
      security: []
      responses:
        "200":
          description: The node is ready.
          content:
            application/json:
              schema:
                type: object
                required: [status, started, up]
                properties:
                  status: {type: string, const: ready}
                  started: {type: string, format: date-time}
                  up: {type: string}
        "503": {$ref: "#/components/responses/Retry"}
        default: {$ref: "#/components/responses/Error"}

  /metrics:
    get:
      tags: [Probes]
      operationId: getMetrics
      summary: Return the node's metrics
      security: []
      responses:
        "200":
          description: The metrics in Prometheus or OpenMetrics text format.
          content:
            text/plain: {}
            application/openmetrics-text: {}
        default: {$ref: "#/components/responses/Error"}

  /settings:
    get:
      tags: [Probes]
      operationId: getQuestdbSettings
      summary: Return the protocol versions, for QuestDB clients
      security: []
      responses:
        "200":
          description: The versions.
          content:
            application/json:
              schema:
                type: object
                required: [config]
                properties:
                  config: {type: object}
        default: {$ref: "#/components/responses/Error"}

  /openapi.yaml:
    get:
      tags: [Probes]
      operationId: getOpenapiDocument
      summary: Return this document
      security: []
      responses:
        "200":
          description: The document.
          content:
            application/yaml: {}
        default: {$ref: "#/components/responses/Error"}

components:
  securitySchemes:
    bearer: {type: http, scheme: bearer, description: An access token or a device token.}
    basic: {type: http, scheme: basic, description: The token is the password of any user.}

  parameters:
    db:
      name: db
      in: query
      description: The database, or the retention policy `D/P`. Most routes default to that of the token, or `default`.
      schema: {type: string}
      example: home
    tag:
      name: tag
      in: query
      description: Tags for all records or lines, each as `NAME=VALUE`.
      schema: {type: array, items: {type: string}}
    messageLengths:
      name: message_lengths
      in: query
      description: >-
        The sizes in bytes of the MQTT messages that the body joins by newlines, separated by
        commas. Each is decoded on its own, with the rules of the MQTT port.
      schema: {type: string}
    bucket:
      name: bucket
      in: query
      description: The database, or the retention policy `D/P`.
      schema: {type: string}
      example: home
    rp:
      name: rp
      in: query
      description: The retention policy.
      schema: {type: string}
    precision:
      name: precision
      in: query
      description: >-
        The unit of times. The default is `auto`, and `ns` for InfluxDB 1 and 2. Those reject a
        recent time in a coarser unit, unless the parameter is given.
      schema: {type: string, enum: [ns, us, ms, s, m, h, auto]}
    attributes:
      name: attributes
      in: query
      description: Marks the body as rows of attribute tables, which have no times.
      schema: {type: boolean, default: false}
    framed:
      name: framed
      in: query
      description: Marks the body as binary frames of Kafka records, as `alluvium subscribe` sends them.
      schema: {type: boolean, default: false}
    acceptPartial:
      name: accept_partial
      in: query
      description: If false, one invalid line rejects the whole request.
      schema: {type: boolean, default: true}
    databaseHeader:
      name: database
      in: header
      description: The database, if the parameter `db` is absent.
      schema: {type: string}
    idempotencyKey:
      name: Idempotency-Key
      in: header
      description: A retry with the same key and body returns the original outcome.
      schema: {type: string}
    table:
      name: table
      in: query
      description: The table for the records.
      schema: {type: string}
      required: true
      example: phone
    deviceKey:
      name: device_key
      in: query
      description: The key whose value is stored in the device tag. A record without it is rejected.
      schema: {type: string}
    tags:
      name: tags
      in: query
      description: >-
        The keys that are tags, separated by commas. An empty value says that the rows are one
        series, and need no tag.
      schema: {type: string}
    duplicates:
      name: duplicates
      in: query
      description: The treatment of rows with equal tags and time within the request.
      schema: {type: string, enum: [reject, overwrite, keep], default: reject}
    timeKey:
      name: time_key
      in: query
      description: >-
        The key with the time. A record that lacks it is rejected, and `null` means the arrival
        time. If this is omitted, the key is `time`, or else a plausible `timestamp`; a record
        without either gets the arrival time.
      schema: {type: string}
    dryRun:
      name: dry_run
      in: query
      description: Returns the decoded rows and stores nothing.
      schema: {type: boolean, default: false}
    q:
      name: q
      in: query
      description: The statement.
      schema: {type: string}
      required: true
      example: SELECT battery FROM phone
    params:
      name: params
      in: query
      description: A JSON object with a string, number, boolean or null for each `$name`.
      schema: {type: string}
    format:
      name: format
      in: query
      description: The format of the result. The default comes from `Accept`, or is `json`.
      schema: {$ref: "#/components/schemas/Format"}
    timeout:
      name: timeout
      in: query
      description: A duration such as `5s`, up to 24 hours. The default is `query_timeout`.
      schema: {type: string}
    partial:
      name: partial
      in: query
      description: With `allow`, the query skips unavailable shards.
      schema: {type: string, enum: [reject, allow], default: reject}
    consistency:
      name: consistency
      in: query
      description: Strong reads are linearizable. Stale reads use any replica.
      schema: {type: string, enum: [strong, stale], default: strong}
    maxLag:
      name: max_lag
      in: query
      description: The maximum staleness with `consistency=stale`. The default is `10m`.
      schema: {type: string}
    irreversible:
      name: irreversible
      in: query
      description: With `preview`, a `DELETE`, an `UPDATE` or a statement that cannot be undone does not run.
      schema: {type: string, enum: [run, preview], default: run}

  requestBodies:
    LineProtocol:
      required: true
      content:
        text/plain:
          schema: {type: string}
          example: phone,device_id=p1 battery=71.5
    Query:
      description: The keys override the parameters of the URL.
      required: true
      content:
        application/json:
          schema:
            type: object
            required: [q]
            properties:
              db: {type: string}
              q: {type: string}
              format: {$ref: "#/components/schemas/Format"}
              params:
                type: object
                additionalProperties: {type: [string, number, boolean, "null"]}
          example: {db: home, q: SELECT battery FROM phone WHERE device_id = $id, params: {id: p1}}

  responses:
    Rows:
      description: The result.
      headers:
        alluvium-query-id:
          description: The ID of a SQL statement, for `KILL QUERY` and `system.queries`.
          schema: {type: string}
        alluvium-undo-id:
          description: The ID with which `UNDROP` undoes a `DELETE` or an `UPDATE`.
          schema: {type: string}
        alluvium-notice:
          description: Whether such a statement can be undone, and what it has left unchanged.
          schema: {type: string}
        alluvium-partial:
          description: The shards that a SQL statement skipped because of `partial=allow`.
          schema: {type: string}
      content:
        application/json:
          schema: {type: array, items: {type: object}}
        application/jsonl: {}
        application/vnd.apache.arrow.stream: {}
        application/vnd.apache.parquet: {}
        text/csv: {}
        text/plain: {}
    Preview:
      description: The statement has not run, because of `irreversible=preview`.
      headers:
        alluvium-irreversible:
          description: The effect that the statement would have.
          schema: {type: string}
    InfluxqlResults:
      description: One result per statement. A statement that failed has `error`.
      content:
        application/json:
          schema:
            type: object
            properties:
              results:
                type: array
                items:
                  type: object
                  properties:
                    statement_id: {type: integer}
                    series: {type: array, items: {type: object}}
                    error: {type: string}
        application/x-msgpack: {}
    DryRun:
      description: The outcome of a dry run, with the first 100 rows and rejections.
      content:
        application/json:
          schema:
            type: object
            required: [rows, row_count, columns, rejected, rejected_count]
            properties:
              rows: {type: array}
              row_count: {type: integer}
              columns: {type: array, items: {type: object}}
              merged_rows: {type: integer}
              uses_arrival_time: {type: boolean}
              absent_values: {type: integer}
              warnings: {type: array, items: {type: string}}
              rejected: {type: array, items: {$ref: "#/components/schemas/RejectedLine"}}
              rejected_count: {type: integer}
    Bucket:
      description: The bucket.
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Bucket"}
    Version:
      description: The node's version, with `verbose=true`.
      content:
        application/json:
          schema:
            type: object
            required: [version]
            properties:
              version: {type: string}
    InvalidWrite:
      description: The request is invalid, or some lines are. The other lines may be stored.
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Error"}
    Retry:
      description: A quota is exceeded (429), or the node or a shard is unavailable (503).
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Error"}
      headers:
        Retry-After:
          description: The number of seconds to wait before a retry.
          schema: {type: integer}
    QueryError:
      description: >-
        The query failed. For example, it is invalid (400), exceeds the limit on running queries
        (429), was killed (499), needs an unavailable shard (503), timed out (504) or exceeded a
        memory limit (507).
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Error"}
    Error:
      description: The request failed. A 503 may be retried after `Retry-After`.
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Error"}

  schemas:
    Error:
      type: object
      required: [code, message, errorId]
      properties:
        code: {type: string, description: The error class.}
        message: {type: string, description: The description for humans.}
        error: {type: string, description: The description that InfluxDB clients expect.}
        line: {type: integer, description: The line of the body or statement. It is 0 if unknown.}
        column: {type: integer}
        errorId: {type: string, description: The request ID in `X-Request-Id` and in the log.}
        data: {type: array, maxItems: 1000, items: {$ref: "#/components/schemas/RejectedLine"}}
        rejected_lines: {type: integer, description: The total number of rejected lines.}
    RejectedLine:
      type: object
      required: [line_number, original_line, error_message]
      properties:
        line_number: {type: integer}
        original_line: {type: string}
        error_message: {type: string}
    Format: {type: string, enum: [json, jsonl, csv, parquet, arrow, lp, table]}
    Bucket:
      type: object
      required: [id, orgID, name, retentionRules]
      properties:
        id: {type: string}
        orgID: {type: string}
        name: {type: string}
        retentionRules: {$ref: "#/components/schemas/RetentionRules"}
    RetentionRules:
      type: array
      maxItems: 1
      items:
        type: object
        required: [everySeconds]
        properties:
          everySeconds: {type: integer, format: int64, minimum: 0, description: Zero is unlimited.}
    Permissions:
      type: array
      minItems: 1
      items: {type: string, enum: [read, append, write, admin]}
    Scope:
      type: [object, "null"]
      description: The only rows that a token reaches. It needs a database, and only read or append.
      required: [tag, values]
      additionalProperties: false
      properties:
        tag: {type: string, description: "A tag of the rows, or a column of `table`."}
        values: {type: array, minItems: 1, maxItems: 100, items: {type: string, minLength: 1}}
        table:
          type: string
          description: >-
            An attribute table. The token reads all rows of the devices whose row in it has one of the
            values. Its only permission must be read.
    Token:
      type: object
      required: [name, permissions, database, created, expires]
      properties:
        name: {type: string}
        permissions: {$ref: "#/components/schemas/Permissions"}
        database: {type: [string, "null"]}
        created: {type: string}
        expires: {type: [string, "null"]}
        scope: {$ref: "#/components/schemas/Scope"}
        query_timeout: {type: string}
        token: {type: string, description: The secret. It is returned only on creation.}
    Issuer:
      type: object
      required: [name, database, tables, keys]
      properties:
        name: {type: string}
        database: {type: string}
        tables: {type: array, items: {type: string}}
        views: {type: array, items: {type: string}}
        keys: {type: array, items: {type: string}, description: The IDs of the public keys.}
        scope_tag: {type: [string, "null"]}
        max_lifetime: {type: string}
        requests_per_second: {type: integer}
        bytes_per_second: {type: integer}
        created: {type: string}
    Node:
      type: object
      required: [name, id, roles, state, answers]
      properties:
        name: {type: string}
        id: {type: string}
        roles: {type: string, description: A comma-separated list.}
        http: {type: string}
        rpc: {type: string}
        state: {type: string}
        answers: {type: boolean, description: Whether the node is reachable.}
        version: {type: string}
        zone: {type: [string, "null"]}
    ShardId: {type: integer, minimum: 0, maximum: 4294967295}
    Shard:
      type: object
      required: [shard, leader, replicas, placed]
      properties:
        shard: {$ref: "#/components/schemas/ShardId"}
        leader: {type: [string, "null"]}
        replicas: {type: array, items: {type: string}}
        placed: {type: array, items: {type: string}, description: The intended replicas.}
        term: {type: integer, format: int64}
        applied: {type: [integer, "null"], format: int64}
        rows_in_memory: {type: integer, format: int64}
        wal_bytes: {type: integer, format: int64}
        stopped: {type: [string, "null"], description: The reason why the shard has stopped.}
