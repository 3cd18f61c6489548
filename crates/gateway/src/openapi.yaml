# The written part of /openapi.json. openapi.rs adds the version, and the paths and schemas of /v3.
openapi: 3.1.0
info:
  title: kvd
  license: {name: Apache-2.0, identifier: Apache-2.0}
  description: |
    `/v3` is etcd's JSON gateway. Keys and values are in Base64, 64-bit integers are strings, and responses omit
    fields with the value zero. Requests may also have names in lowerCamelCase, numbers for integers and enums,
    and null for an absent field. The member skips unknown fields.

    `/v1` has kvd's own endpoints. Their IDs are hexadecimal, sizes are in bytes, and times are in seconds
    since 1970. Later versions may add fields.
servers: [{url: /}]
security: [{}, {token: []}]

# The summary of each RPC of /v3. This key is not part of the document.
summaries:
  Range: Get a key or a range of keys
  Put: Put a key
  DeleteRange: Delete a key or a range of keys
  Txn: Compare keys, then run one of two lists of operations atomically
  Compact: Drop the history before a revision
  Watch: Stream changes to keys
  LeaseGrant: Create a lease with a time to live
  LeaseRevoke: Revoke a lease and delete its keys
  LeaseKeepAlive: Renew a lease
  LeaseTimeToLive: Get the remaining time and the keys of a lease
  LeaseLeases: List the leases
  MemberAdd: Add a member
  MemberRemove: Remove a member
  MemberUpdate: Change the peer URLs of a member
  MemberList: List the members
  MemberPromote: Make a learner a voter
  Alarm: List, raise or disarm alarms
  Status: Get the status of this member
  Defragment: Free the unused space of this member's store
  Hash: Hash this member's whole store
  HashKV: Hash this member's keys up to a revision
  Snapshot: Stream a snapshot in pieces
  MoveLeader: Make another member the leader
  Downgrade: Validate, enable or cancel a downgrade of etcd's version
  AuthEnable: Turn authentication on
  AuthDisable: Turn authentication off
  AuthStatus: Report whether authentication is on
  Authenticate: Get a token for a name and a password
  UserAdd: Add a user
  UserGet: Get the roles of a user
  UserList: List the users
  UserDelete: Delete a user
  UserChangePassword: Change the password of a user
  UserGrantRole: Grant a role to a user
  UserRevokeRole: Revoke a role from a user
  RoleAdd: Add a role
  RoleGet: Get the permissions of a role
  RoleList: List the roles
  RoleDelete: Delete a role
  RoleGrantPermission: Let a role read or write a range of keys
  RoleRevokePermission: Revoke a permission from a role
  Lock: Wait for a lock and acquire it
  Unlock: Release a lock
  Campaign: Wait to lead an election
  Proclaim: Change the value of an election's leader
  Leader: Get the leader of an election
  Observe: Stream the leaders of an election
  Resign: Stop leading an election

paths:
  # Both routes serve values, lists and watches. Each is described only once, because generated clients
  # expect one kind of response per operation.
  /v1/kv/{key}:
    get:
      operationId: GetKey
      summary: Get a value
      tags: [Keys]
      security: &logins [{}, {token: []}, {password: []}, {certificate: []}]
      parameters:
        - &key
          name: key
          in: path
          required: true
          schema: &text {type: string}
          description: May contain slashes. A proxy may change leading or doubled slashes and dot segments; `/v1/kv` avoids that.
        - {name: revision, in: query, schema: &integer {type: integer, format: int64}, description: The revision to read.}
        - &wait {name: wait, in: query, schema: *text, description: 'Waits up to this time for a change, such as `30s`.'}
        - &after {name: after, in: query, schema: *integer, description: 'With `wait`, the revision that the client has.'}
        - &if-match {name: If-Match, in: header, schema: *text, description: 'The key must have one of these ETags, or exist (`*`).'}
        - &if-none-match {name: If-None-Match, in: header, schema: *text, description: 'It must have none of these, or not exist (`*`).'}
      responses:
        default: &problem {$ref: '#/components/responses/Problem'}
        '304':
          description: The key matches `If-None-Match`, or did not change during `wait`.
          headers: &revision-header
            Kvd-Revision: &revision {schema: *integer, description: The revision to pass as `after` in the next wait.}
        '200':
          description: The value. Its type is `text/plain` if it is valid UTF-8.
          headers: {ETag: &etag {schema: *text, description: The mod revision of the key.}, Kvd-Revision: *revision}
          content:
            application/octet-stream: &binary {schema: {type: string, format: binary}}
            text/plain: {schema: *text}
    put:
      operationId: PutKey
      summary: Put a value
      tags: [Keys]
      security: *logins
      parameters:
        - *key
        - &ttl {name: ttl, in: query, schema: *text, description: 'Deletes the key after this time, such as `30s`.'}
        - *if-match
        - *if-none-match
      requestBody: &value
        description: The value, of any content type and without a content encoding.
        required: true
        content: {application/octet-stream: *binary}
      responses: &written
        default: *problem
        '200':
          description: The new revision, and the granted `ttl` in seconds.
          headers: {ETag: *etag}
          content:
            application/json:
              schema: {type: object, required: [revision], properties: {revision: *integer, ttl: *integer}}
    delete:
      operationId: DeleteKey
      summary: Delete a key or a prefix
      tags: [Keys]
      security: *logins
      parameters:
        - *key
        - &prefix {name: prefix, in: query, schema: &flag {type: boolean}, description: All keys that begin with the key.}
        - &all {name: all, in: query, schema: *flag, description: Allows a prefix that is empty or only slashes.}
        - *if-match
        - *if-none-match
      responses: &deleted
        default: *problem
        '200':
          description: The revision, and the number of deleted keys.
          content:
            application/json:
              schema: {type: object, required: [revision, deleted], properties: {revision: *integer, deleted: *integer}}
  /v1/kv:
    get:
      operationId: ListKeys
      summary: List a prefix, or watch a prefix or a key
      tags: [Keys]
      security: *logins
      parameters:
        - {name: key, in: query, schema: *text, description: The prefix or key. The default is the empty prefix.}
        - name: prefix
          in: query
          required: true
          schema: {type: boolean, default: true}
          description: Must be true for a list. Without it and `watch`, the response is that of `GetKey`.
        - {name: keys_only, in: query, schema: *flag, description: Omits the values.}
        - {name: separator, in: query, schema: *text, description: 'Lists one level without values, such as up to the next `/`.'}
        - {name: limit, in: query, schema: *integer, description: The maximum number of items in a list.}
        - {name: from, in: query, schema: *text, description: The first key of a list.}
        - {name: revision, in: query, schema: *integer, description: 'The revision to list, or the first one to watch.'}
        - *wait
        - *after
        - {name: watch, in: query, schema: *flag, description: Streams the changes.}
        - {name: initial, in: query, schema: *flag, description: 'Begins a watch with the current keys, unless it can resume.'}
        - {name: Last-Event-ID, in: header, schema: *text, description: Resumes a watch after this `id`.}
      responses:
        default: *problem
        '304': {description: Nothing changed during `wait`., headers: *revision-header}
        '200':
          description: A list in JSON, or the server-sent events `put`, `delete`, `progress`, `reset`, `synced` and `error`.
          headers: *revision-header
          content:
            text/event-stream: {schema: *text}
            application/json:
              schema:
                type: object
                required: [revision, kvs]
                properties:
                  revision: *integer
                  next: {type: string, description: 'The path and query of the next page, if there is one.'}
                  kvs:
                    type: array
                    items:
                      type: object
                      description: A key or value that is not UTF-8 is in `key_base64` or `value_base64`.
                      properties:
                        key: *text
                        key_base64: &bytes {$ref: '#/components/schemas/Bytes'}
                        value: *text
                        value_base64: *bytes
                        create_revision: *integer
                        mod_revision: *integer
                        version: *integer
                        lease: *text
                        folder: {type: boolean, description: 'With `separator`, the item stands for all keys that begin with `key`.'}
    put:
      operationId: PutKeyByQuery
      summary: Put a value, with the key in the query
      tags: [Keys]
      security: *logins
      parameters:
        - &query-key {name: key, in: query, required: true, schema: *text, description: Proxies pass it on unchanged.}
        - *ttl
        - *if-match
        - *if-none-match
      requestBody: *value
      responses: *written
    delete:
      operationId: DeleteKeyByQuery
      summary: Delete a key or a prefix, with the key in the query
      tags: [Keys]
      security: *logins
      parameters: [*query-key, *prefix, *all, *if-match, *if-none-match]
      responses: *deleted
  /v1/members:
    get:
      operationId: GetMembers
      security: &users [{}, {token: []}, {password: []}]
      summary: Get the state of every member
      tags: [Monitoring]
      parameters:
        - {name: findings, in: query, schema: *flag, description: Adds the findings of `kvctl doctor`.}
      responses:
        default: &error {$ref: '#/components/responses/Error'}
        '200':
          description: Every member, as seen from the member that handles the request.
          content:
            application/json:
              schema:
                type: object
                required: [cluster_id, member_id, leader_id, alarms, members]
                properties:
                  cluster_id: &id {type: string, pattern: '^[0-9a-f]{1,16}$'}
                  member_id: *id
                  leader_id: *id
                  alarms:
                    type: array
                    items: {type: object, properties: {member_id: *id, alarm: *text}}
                  findings:
                    type: array
                    items:
                      type: object
                      description: The problem is the cause and the symptoms on one line.
                      properties:
                        problem: *text
                        cause: *text
                        symptoms: {type: array, items: *text}
                        remedy: *text
                        runbook: {type: [string, 'null']}
                  members:
                    type: array
                    items:
                      type: object
                      description: An unreachable member has no statistics.
                      required: [id, name, role, healthy, problems]
                      properties:
                        id: *id
                        name: *text
                        role: {type: string, enum: [leader, follower, learner, unknown]}
                        healthy: *flag
                        problems: &texts {type: array, items: *text}
                        version: *text
                        kvd_version: *text
                        revision: *integer
                        db_size: *integer
                        db_size_in_use: *integer
                        db_size_quota: *integer
                        raft_term: *integer
                        raft_index: *integer
                        raft_applied_index: *integer
                        lag: *integer
                        received_percent: *integer
                        silent_seconds: *integer
                        lacks_vote: *flag
                        conditions: &conditions {type: array, items: {$ref: '#/components/schemas/Condition'}}
  /v1/history:
    get:
      operationId: GetHistory
      security: *users
      summary: Get selected metrics for the last hour
      tags: [Monitoring]
      responses:
        default: *error
        '200':
          description: The samples of each member. `age` has the age of each sample in seconds.
          content:
            application/json:
              schema:
                type: object
                required: [members]
                properties:
                  members:
                    type: array
                    items:
                      type: object
                      properties:
                        id: *id
                        name: *text
                        failure: *text
                        history:
                          type: object
                          additionalProperties: {type: array, items: {type: [number, 'null']}}
  /v1/conditions:
    get:
      operationId: GetConditions
      security: *users
      summary: Get the health conditions of this member
      tags: [Monitoring]
      responses: &checked
        default: *error
        '200':
          description: The conditions.
          content:
            application/json:
              schema: {type: object, required: [conditions], properties: {conditions: *conditions}}
  /v1/autopilot:
    get:
      operationId: GetAutopilot
      security: *users
      summary: Get the health of the cluster and the plans of autopilot
      tags: [Monitoring]
      responses:
        default: *error
        '200':
          description: While authentication is on, a caller without a login gets only `healthy`.
          content:
            application/json:
              schema:
                type: object
                required: [healthy]
                properties:
                  enabled: *flag
                  auth_enabled: *flag
                  name: *text
                  phase: {type: string, enum: [waiting, joining, refused, member]}
                  reason: *text
                  seen:
                    type: array
                    items: {type: object, properties: {address: *text, name: *text, state: *text}}
                  cluster_id: *text
                  member_id: *text
                  leader: *text
                  from_leader: *flag
                  healthy: *flag
                  failure_tolerance: *integer
                  voters: *integer
                  desired_replicas: &integer-or-null {type: [integer, 'null'], format: int64}
                  desired_source: *text
                  desired_error: *text
                  next: {type: [object, 'null'], properties: {action: *text, member: *text, reason: *text}}
                  held: {type: array, items: {type: object, properties: {member: *text, reason: *text}}}
                  members:
                    type: array
                    items:
                      type: object
                      properties:
                        id: *id
                        name: *text
                        peer_urls: *texts
                        client_urls: *texts
                        role: *text
                        healthy: *flag
                        last_contact_ms: *integer-or-null
                        lag: *integer-or-null
                        stable_ms: *integer
                        desired: {type: [boolean, 'null']}
                  actions:
                    type: array
                    items:
                      type: object
                      properties: {action: *text, member: *text, reason: *text, error: *text, age_ms: *integer}
  /v1/busiest:
    get:
      operationId: GetBusiest
      security: *users
      summary: Get the busiest prefixes, users and client addresses
      tags: [Monitoring]
      parameters:
        - &member
          name: member
          in: query
          description: The ID of a member. The default is the member that answers.
          schema: *id
      responses:
        default: *error
        '200':
          description: The load in the last `seconds`. The names of prefixes are in Base64.
          content:
            application/json:
              schema:
                type: object
                required: [seconds, prefixes, users, addresses]
                properties:
                  seconds: {type: number}
                  prefixes: &loads {type: array, items: {$ref: '#/components/schemas/Load'}}
                  users: *loads
                  addresses: *loads
                  expiring_clients:
                    description: Up to ten connected clients whose certificates are due for renewal.
                    type: array
                    items:
                      type: object
                      properties: {name: *text, address: *text, seconds_left: *integer}
                  refusals:
                    description: The last minute's refused handshakes and logins, up to 1,000, and their main source.
                    type: object
                    properties: {count: *integer, reason: *text, address: *text}
  /v1/times:
    get:
      operationId: GetTimes
      security: *users
      summary: Get the times at which revisions were written
      tags: [Keys]
      responses:
        default: *error
        '200':
          description: One revision and its time per line.
          content: {text/plain: {schema: *text}}
  /v1/folders:
    get:
      operationId: GetFolders
      security: *users
      summary: Count keys and their bytes by folder
      tags: [Keys]
      parameters:
        - {name: prefix, in: query, schema: *text, description: Counts only the keys that begin with it.}
        - {name: containing, in: query, schema: *text, description: Counts only the keys that contain it.}
        - {name: from, in: query, schema: *text, description: The decoded `next` of the previous page.}
        - {name: revision, in: query, schema: *integer, description: The default is the newest.}
        - name: depth
          in: query
          description: Folder levels below the prefix. With 0, each key is listed separately.
          schema: {type: integer, minimum: 0, maximum: 4294967295, default: 1}
        - name: limit
          in: query
          description: The maximum number of folders in the response.
          schema: {type: integer, minimum: 1, maximum: 10000, default: 10000}
      responses:
        default: *error
        '200':
          description: A page of folders. `next` is present if more follow.
          content:
            application/json:
              schema:
                type: object
                required: [revision, folders]
                properties:
                  revision: *integer
                  next: *bytes
                  v2_bytes: *integer
                  folders:
                    type: array
                    items:
                      type: object
                      required: [name, keys, bytes, history_bytes]
                      properties:
                        {name: *bytes, keys: *integer, bytes: *integer, history_bytes: *integer, value_bytes: *integer}
  /v1/view:
    post:
      operationId: ViewValue
      security: *users
      summary: Show a Kubernetes object as YAML
      tags: [Keys]
      parameters:
        - {name: show_secrets, in: query, schema: *flag, description: Shows the data of a Secret.}
        - {name: salt, in: query, schema: *integer, description: Salts the hashes that stand in for hidden values.}
      requestBody: {content: {application/octet-stream: *binary}}
      responses:
        default: *error
        '200':
          description: The object, or null for any other value.
          content:
            application/json:
              schema:
                type: object
                required: [object]
                properties:
                  object: {type: [object, 'null'], properties: {yaml: *text, title: *text, is_secret: *flag}}
  /v1/quotas:
    get:
      operationId: GetQuotas
      security: *users
      summary: List the quotas that the caller may see, and its rate limit
      tags: [Keys]
      responses:
        default: *error
        '200':
          description: The quotas with their usage. A limit that is not set is null.
          content:
            application/json:
              schema:
                type: object
                required: [quotas]
                properties:
                  quotas:
                    type: array
                    items:
                      type: object
                      properties:
                        prefix: *bytes
                        warn_only: *flag
                        bytes: &usage {type: object, properties: {used: *integer, limit: *integer-or-null}}
                        keys: *usage
                        history_bytes: *usage
                  rate_limit:
                    description: The rate limit of the caller's user, per second and member.
                    type: object
                    properties: {requests: *integer-or-null, bytes: *integer-or-null}
  /v1/defragment:
    post:
      operationId: DefragmentMember
      security: *users
      summary: Free the unused space of any member's store
      tags: [Maintenance]
      parameters: [*member]
      responses: &done
        default: *error
        '200': {description: Done., content: {application/json: {schema: {type: object}}}}
  /v1/snapshot:
    get:
      operationId: GetSnapshot
      security: *users
      summary: Download a snapshot
      tags: [Backup]
      responses:
        default: *error
        '200':
          description: The file that `kvctl snapshot save` writes.
          content: {application/octet-stream: *binary}
  /v1/backup:
    get:
      operationId: GetBackup
      security: *users
      summary: Get the state of the continuous backup
      tags: [Backup]
      responses:
        default: *error
        '200':
          description: A member without `--backup-to` answers only `enabled`.
          content:
            application/json:
              schema:
                type: object
                required: [enabled]
                properties:
                  enabled: *flag
                  to: *text
                  history: &text-or-null {type: [string, 'null']}
                  branch: *text-or-null
                  key: *text-or-null
                  waits_for_take_over: *flag
                  age_seconds: *integer
                  is_checked: *flag
                  is_complete: *flag
                  newest: {type: [object, 'null'], properties: {time: *integer, revision: *integer, member: *id}}
                  full_copy:
                    {type: [object, 'null'], properties: {time: *integer, revision: *integer, bytes: *integer}}
                  restorable_since: *integer-or-null
                  ranges: &spans
                    type: array
                    items:
                      type: object
                      properties: &span
                        {first_revision: *integer, last_revision: *integer, from: *integer, until: *integer}
                  gaps: *spans
                  problem: *text-or-null
                  proof:
                    type: [object, 'null']
                    description: The last verification.
                    properties: {time: *integer, revision: *integer, ok: *flag, error: *text-or-null}
                  failure:
                    type: [object, 'null']
                    description: The last failure, on whichever member made the attempt.
                    properties: {action: *text, error: *text, time: *integer, member_name: *text}
                  other_histories:
                    type: array
                    description: The other histories in the destination. The list may be an hour old.
                    items:
                      type: object
                      properties:
                        name: *text
                        owners: {type: array, items: *text}
                        range: {type: [object, 'null'], properties: *span}
  /v1/follow:
    get:
      operationId: GetMigration
      security: *users
      summary: Get the state of a live migration or a standby
      tags: [Migration]
      responses:
        default: *error
        '200':
          description: The state. `old_revision` is that of the source cluster.
          content:
            application/json:
              schema:
                type: object
                required: [phase, revision]
                properties:
                  phase: *text
                  revision: *integer
                  old_revision: *integer-or-null
                  behind_ms: *integer-or-null
                  trouble: *text
                  skipped_endpoints: *texts
                  source_alarm: *text
                  writes: *integer
                  direct_writes: *integer
                  last_direct_write:
                    {type: [object, 'null'], properties: {revision: *integer, ago_ms: *integer, prefix: *text}}
                  quiet_ms: *integer-or-null
                  taken_over_at: *integer-or-null
                  can_give_back: *flag
                  failure: *text
  /v1/follow/check:
    post:
      operationId: CheckCutover
      security: *users
      summary: Run the cutover checks without cutting over
      tags: [Migration]
      parameters:
        - &quiet-for
          name: quiet-for
          in: query
          description: Time without direct writes to the source cluster, such as `30s`.
          schema: *text
      responses: *checked
  /v1/follow/take-over:
    post:
      operationId: TakeOver
      security: *users
      summary: Cut over from the source cluster
      tags: [Migration]
      parameters:
        - *quiet-for
        - {name: force, in: query, schema: *flag, description: As `kvctl follow take-over --force`.}
        - {name: old-cluster-lost, in: query, schema: *flag, description: The source cluster is lost for good.}
      responses:
        default: *error
        '200':
          description: The revision of the cutover.
          content:
            application/json:
              schema: {type: object, required: [revision], properties: {revision: *integer}}
  /v1/follow/give-back:
    post:
      operationId: GiveBack
      security: *users
      summary: Undo a cutover after which nothing has changed
      tags: [Migration]
      responses: *done
  /v1/follow/finish:
    post:
      operationId: FinishMigration
      security: *users
      summary: Stop checking the source cluster after a cutover
      tags: [Migration]
      responses: *done

components:
  securitySchemes:
    token:
      type: apiKey
      in: header
      name: Authorization
      description: The token from `/v3/auth/authenticate`. Needed while authentication is on.
    password: {type: http, scheme: basic}
    certificate: {type: mutualTLS, description: The common name is the user.}
  responses:
    Problem:
      description: |
        400 malformed, 401 no valid login, 403 no permission, 404 no such key, 410 compacted, 412 a condition
        fails, 413 too large, 415 compressed body, 429 rate limit, 503 unavailable, 507 quota.
        `error` ends with the remedy.
      content:
        application/json:
          schema: {type: object, required: [status, error], properties: {status: *integer, error: *text}}
        text/plain: {schema: *text}
    Error:
      description: The call failed. The body is plain text if the host name or certificate is refused, or the member is starting.
      content:
        application/json: {schema: &failure {$ref: '#/components/schemas/Error'}}
        text/plain: {schema: *text}
    StreamError:
      description: The request is malformed, or the call failed before its first reply.
      content:
        application/json:
          schema: {oneOf: [*failure, {type: object, required: [error], properties: {error: *failure}}]}
        text/plain: {schema: *text}
  schemas:
    Bytes: {type: string, format: byte, contentEncoding: base64}
    Int64: {type: string, format: int64, pattern: '^(0|-?[1-9][0-9]{0,18})$'}
    Uint64: {type: string, format: uint64, pattern: '^(0|[1-9][0-9]{0,19})$'}
    Error:
      type: object
      required: [code, message]
      properties:
        code: {type: integer, format: int32, description: The gRPC status code.}
        message: *text
    Condition:
      type: object
      required: [name, state, cause, remedy]
      properties:
        name: *text
        state: {type: string, enum: [good, bad, unknown]}
        cause: *text
        remedy: *text
        runbook: {type: string, description: The section of the manual. The checks of a cutover have none.}
    Load:
      type: object
      properties:
        name: *text
        reads: *integer
        writes: *integer
        events: *integer
        bytes: *integer
        errors: *integer
        timed: {type: integer, format: int64, description: The calls whose time is in `microseconds`.}
        microseconds: *integer
