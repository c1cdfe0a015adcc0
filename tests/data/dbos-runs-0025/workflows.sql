BEGIN TRANSACTION;
CREATE TABLE application_versions (
    version_id TEXT NOT NULL PRIMARY KEY,
    version_name TEXT NOT NULL UNIQUE,
    version_timestamp INTEGER NOT NULL DEFAULT (strftime('%s','now') * 1000),
    created_at INTEGER NOT NULL DEFAULT (strftime('%s','now') * 1000)
, "application_name" TEXT DEFAULT NULL);
INSERT INTO "application_versions" VALUES('f25edb65-60ef-4154-abe5-019ce5a7e2da','1',1799136299000,1799136299000,'rmctl');
CREATE TABLE dbos_migrations (version INTEGER NOT NULL PRIMARY KEY);
INSERT INTO "dbos_migrations" VALUES(125);
CREATE TABLE notifications (
    message_uuid TEXT NOT NULL DEFAULT (hex(randomblob(16))) PRIMARY KEY,
    destination_uuid TEXT NOT NULL,
    topic TEXT,
    message TEXT NOT NULL,
    created_at_epoch_ms INTEGER NOT NULL DEFAULT (strftime('%s','now') * 1000), "serialization" TEXT DEFAULT NULL, "consumed" BOOLEAN NOT NULL DEFAULT FALSE, consumed_by_function_id INTEGER,
    FOREIGN KEY (destination_uuid) REFERENCES workflow_status(workflow_uuid) 
        ON UPDATE CASCADE ON DELETE CASCADE
);
CREATE TABLE "operation_outputs" (
    workflow_uuid TEXT NOT NULL,
    function_id INTEGER NOT NULL,
    function_name TEXT NOT NULL DEFAULT '',
    output TEXT,
    error TEXT,
    child_workflow_id TEXT,
    started_at_epoch_ms INTEGER,
    completed_at_epoch_ms INTEGER,
    serialization TEXT,
    application_name TEXT DEFAULT NULL,
    retention_timestamp INTEGER NOT NULL DEFAULT (strftime('%s','now') * 1000),
    PRIMARY KEY (workflow_uuid, function_id)
);
INSERT INTO "operation_outputs" VALUES('7221ddfd-fecc-467c-a868-b93ca44c9a2a',1,'build','{"result":"0.7.0"}',NULL,NULL,1799136299367,1799136299368,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('7221ddfd-fecc-467c-a868-b93ca44c9a2a',2,'announce','{"result":"0.7.0"}',NULL,NULL,1799136299373,1799136299374,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('b87df001-e3b6-4336-b403-0fcf2f85c90e',1,'build','{"result":"0.7.0"}',NULL,NULL,1799136299404,1799136299405,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('b87df001-e3b6-4336-b403-0fcf2f85c90e',2,'inner','{"result":{"$rm.nested":"0.7.0"}}',NULL,NULL,1799136299413,1799136299414,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('b87df001-e3b6-4336-b403-0fcf2f85c90e',3,'outer','{"result":["0.7.0","0.7.0"]}',NULL,NULL,1799136299416,1799136299416,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('60007129-28e6-46fa-b5e2-e48cf44b24ff',1,'build','{"result":"0.7.0"}',NULL,NULL,1799136299419,1799136299419,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('b87df001-e3b6-4336-b403-0fcf2f85c90e',4,'prepare','{"result":{"$rm.nested":"0.7.0"}}',NULL,NULL,1799136299420,1799136299421,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('60007129-28e6-46fa-b5e2-e48cf44b24ff',2,'test','{"error":"ValueError: broken in 0.7.0","result":{"$rm.error":{"state":{"__cause__":null,"__str__":"broken in 0.7.0","args":{"$rm.tuple":["broken in 0.7.0"]}},"types":["builtins:ValueError","builtins:Exception"]}}}',NULL,NULL,1799136299424,1799136299424,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('8fe789e2-b73f-4547-ad41-db5119044bdf',1,'build','{"result":"0.7.0"}',NULL,NULL,1799136299415,1799136299415,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('1fbb0d3b-e0d2-448c-929b-fd59c7d414d5',1,'build','{"result":"0.7.0"}',NULL,NULL,1799136299415,1799136299415,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('1fbb0d3b-e0d2-448c-929b-fd59c7d414d5',2,'test','{"error":"ValueError: broken in 0.7.0","result":{"$rm.error":{"state":{"__cause__":null,"__str__":"broken in 0.7.0","args":{"$rm.tuple":["broken in 0.7.0"]}},"types":["builtins:ValueError","builtins:Exception"]}}}',NULL,NULL,1799136299455,1799136299455,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('4545800c-e713-4f39-ac11-442a6d2e928e',1,'build','{"result":"0.7.0"}',NULL,NULL,1799136299462,1799136299463,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('49289c1c-76f9-4165-a85f-73a2932f0c70',1,'build','{"result":"0.7.0"}',NULL,NULL,1799136299468,1799136299468,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('49289c1c-76f9-4165-a85f-73a2932f0c70',2,'typed','{"result":{"$rm.dict":["z",{"$rm.tuple":[1,{"$rm.bytes":"2"}]},"a",null]}}',NULL,NULL,1799136299470,1799136299471,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('d7150e04-f0bc-40ff-a5b2-7f520244d762',1,'build','{"result":"0.7.0"}',NULL,NULL,1799136299473,1799136299474,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('49289c1c-76f9-4165-a85f-73a2932f0c70',3,'empty','{"result":{}}',NULL,NULL,1799136299475,1799136299475,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('49289c1c-76f9-4165-a85f-73a2932f0c70',4,'none','{"result":null}',NULL,NULL,1799136299483,1799136299483,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('d7150e04-f0bc-40ff-a5b2-7f520244d762',2,'test','{"error":"ValueError: broken in 0.7.0","result":{"$rm.error":{"state":{"__cause__":null,"__str__":"broken in 0.7.0","args":{"$rm.tuple":["broken in 0.7.0"]}},"types":["builtins:ValueError","builtins:Exception"]}}}',NULL,NULL,1799136299482,1799136299482,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('49289c1c-76f9-4165-a85f-73a2932f0c70',5,'handled','{"error":"ValueError: broken in 0.7.0","result":{"$rm.error":{"state":{"__cause__":null,"__str__":"broken in 0.7.0","args":{"$rm.tuple":["broken in 0.7.0"]}},"types":["builtins:ValueError","builtins:Exception"]}}}',NULL,NULL,1799136299496,1799136299496,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('49289c1c-76f9-4165-a85f-73a2932f0c70',6,'token','{"result":"Bearer ***"}',NULL,NULL,1799136299500,1799136299500,'portable_json','rmctl',1799136299000);
INSERT INTO "operation_outputs" VALUES('5cf54eef-97ed-4741-95e5-5761853d99be',1,'build','{"result":"0.7.0"}',NULL,NULL,1799136299419,1799136299419,'portable_json','rmctl',1799136300000);
INSERT INTO "operation_outputs" VALUES('5cf54eef-97ed-4741-95e5-5761853d99be',2,'test','{"error":"ValueError: broken in 0.7.0","result":{"$rm.error":{"state":{"__cause__":null,"__str__":"broken in 0.7.0","args":{"$rm.tuple":["broken in 0.7.0"]}},"types":["builtins:ValueError","builtins:Exception"]}}}',NULL,NULL,1799136299424,1799136299424,'portable_json','rmctl',1799136300000);
INSERT INTO "operation_outputs" VALUES('5cf54eef-97ed-4741-95e5-5761853d99be',3,'rmctl.forked-from:60007129-28e6-46fa-b5e2-e48cf44b24ff','{}',NULL,NULL,1799136300736,1799136300736,'portable_json','rmctl',1799136300000);
INSERT INTO "operation_outputs" VALUES('5cf54eef-97ed-4741-95e5-5761853d99be',4,'test','{"result":"0.7.0"}',NULL,NULL,1799136300740,1799136300741,'portable_json','rmctl',1799136300000);
INSERT INTO "operation_outputs" VALUES('8fe789e2-b73f-4547-ad41-db5119044bdf',2,'test','{"result":"0.7.0"}',NULL,NULL,1799136307186,1799136307186,'portable_json','rmctl',1799136307000);
INSERT INTO "operation_outputs" VALUES('7fb9b73e-4107-4202-92f8-a97ffba580d7',1,'build','{"result":"0.7.0"}',NULL,NULL,1799136307854,1799136307855,'portable_json','rmctl',1799136307000);
INSERT INTO "operation_outputs" VALUES('aa6eab5a-ee4c-45df-90a9-131d082321b3',1,'build','{"result":"0.7.0"}',NULL,NULL,1799136308060,1799136308061,'portable_json','rmctl',1799136308000);
CREATE TABLE queues (
    queue_id TEXT PRIMARY KEY DEFAULT (hex(randomblob(16))),
    name TEXT NOT NULL UNIQUE,
    concurrency INTEGER,
    worker_concurrency INTEGER,
    rate_limit_max INTEGER,
    rate_limit_period_sec REAL,
    priority_enabled BOOLEAN NOT NULL DEFAULT FALSE,
    partition_queue BOOLEAN NOT NULL DEFAULT FALSE,
    polling_interval_sec REAL NOT NULL DEFAULT 1.0,
    created_at INTEGER NOT NULL DEFAULT (strftime('%s','now') * 1000),
    updated_at INTEGER NOT NULL DEFAULT (strftime('%s','now') * 1000)
, "application_name" TEXT DEFAULT NULL, "partition_concurrency" INTEGER DEFAULT NULL, "partition_worker_concurrency" INTEGER DEFAULT NULL, "partition_rate_limit_max" INTEGER DEFAULT NULL, "partition_rate_limit_period_sec" REAL DEFAULT NULL);
INSERT INTO "queues" VALUES('3ED153C7A50BCC573A8D7501F015FE57','runs',NULL,NULL,NULL,NULL,1,0,0.2,1799136299000,1799136299123,'rmctl',NULL,NULL,NULL,NULL);
CREATE TABLE streams (
    workflow_uuid TEXT NOT NULL,
    key TEXT NOT NULL,
    value TEXT NOT NULL,
    "offset" INTEGER NOT NULL, function_id INTEGER NOT NULL DEFAULT 0, "serialization" TEXT DEFAULT NULL,
    PRIMARY KEY (workflow_uuid, key, "offset"),
    FOREIGN KEY (workflow_uuid) REFERENCES workflow_status(workflow_uuid) 
        ON UPDATE CASCADE ON DELETE CASCADE
);
CREATE TABLE workflow_events (
    workflow_uuid TEXT NOT NULL,
    key TEXT NOT NULL,
    value TEXT NOT NULL, "serialization" TEXT DEFAULT NULL,
    PRIMARY KEY (workflow_uuid, key),
    FOREIGN KEY (workflow_uuid) REFERENCES workflow_status(workflow_uuid) 
        ON UPDATE CASCADE ON DELETE CASCADE
);
CREATE TABLE workflow_events_history (
    workflow_uuid TEXT NOT NULL,
    function_id INTEGER NOT NULL,
    key TEXT NOT NULL,
    value TEXT NOT NULL, "serialization" TEXT DEFAULT NULL,
    PRIMARY KEY (workflow_uuid, function_id, key),
    FOREIGN KEY (workflow_uuid) REFERENCES workflow_status(workflow_uuid)
        ON UPDATE CASCADE ON DELETE CASCADE
);
CREATE TABLE workflow_input (
    workflow_uuid TEXT NOT NULL PRIMARY KEY,
    inputs TEXT,
    retention_timestamp INTEGER NOT NULL DEFAULT (strftime('%s','now') * 1000)
);
INSERT INTO "workflow_input" VALUES('7221ddfd-fecc-467c-a868-b93ca44c9a2a','{"namedArgs":{},"positionalArgs":[{"workflow":"ship","input":{"case":"succeeded"}}]}',1799136299000);
INSERT INTO "workflow_input" VALUES('1fbb0d3b-e0d2-448c-929b-fd59c7d414d5','{"namedArgs":{},"positionalArgs":[{"workflow":"ship","input":{"case":"queued"}}]}',1799136299000);
INSERT INTO "workflow_input" VALUES('60007129-28e6-46fa-b5e2-e48cf44b24ff','{"namedArgs":{},"positionalArgs":[{"workflow":"ship","input":{"case":"forked"}}]}',1799136299000);
INSERT INTO "workflow_input" VALUES('8fe789e2-b73f-4547-ad41-db5119044bdf','{"namedArgs":{},"positionalArgs":[{"workflow":"ship","input":{"case":"retried"}}]}',1799136299000);
INSERT INTO "workflow_input" VALUES('b87df001-e3b6-4336-b403-0fcf2f85c90e','{"namedArgs":{},"positionalArgs":[{"workflow":"ship","input":{"case":"nested"}}]}',1799136299000);
INSERT INTO "workflow_input" VALUES('4545800c-e713-4f39-ac11-442a6d2e928e','{"namedArgs":{},"positionalArgs":[{"workflow":"ship","input":{"case":"job"}}]}',1799136299000);
INSERT INTO "workflow_input" VALUES('49289c1c-76f9-4165-a85f-73a2932f0c70','{"namedArgs":{},"positionalArgs":[{"workflow":"ship","input":{"case":"waiting"}}]}',1799136299000);
INSERT INTO "workflow_input" VALUES('d7150e04-f0bc-40ff-a5b2-7f520244d762','{"namedArgs":{},"positionalArgs":[{"workflow":"ship","input":{"case":"failed"}}]}',1799136299000);
INSERT INTO "workflow_input" VALUES('5cf54eef-97ed-4741-95e5-5761853d99be','{"namedArgs":{},"positionalArgs":[{"workflow":"ship","input":{"case":"forked"}}]}',1799136300000);
INSERT INTO "workflow_input" VALUES('7fb9b73e-4107-4202-92f8-a97ffba580d7','{"namedArgs":{},"positionalArgs":[{"workflow":"ship","input":{"case":"killed"}}]}',1799136307000);
INSERT INTO "workflow_input" VALUES('aa6eab5a-ee4c-45df-90a9-131d082321b3','{"namedArgs":{},"positionalArgs":[{"workflow":"ship","input":{"case":"uncertain"}}]}',1799136307000);
CREATE TABLE workflow_output (
    workflow_uuid TEXT NOT NULL PRIMARY KEY,
    output TEXT,
    error TEXT,
    retention_timestamp INTEGER NOT NULL DEFAULT (strftime('%s','now') * 1000)
);
INSERT INTO "workflow_output" VALUES('7221ddfd-fecc-467c-a868-b93ca44c9a2a','{"result":["0.7.0","0.7.0"]}',NULL,1799136299000);
INSERT INTO "workflow_output" VALUES('60007129-28e6-46fa-b5e2-e48cf44b24ff','{"failed":"ValueError: broken in 0.7.0 (ship.workflow.py:18)"}',NULL,1799136299000);
INSERT INTO "workflow_output" VALUES('1fbb0d3b-e0d2-448c-929b-fd59c7d414d5','{"failed":"ValueError: broken in 0.7.0 (ship.workflow.py:18)"}',NULL,1799136299000);
INSERT INTO "workflow_output" VALUES('d7150e04-f0bc-40ff-a5b2-7f520244d762','{"failed":"ValueError: broken in 0.7.0 (ship.workflow.py:18)"}',NULL,1799136299000);
CREATE TABLE workflow_schedules (
    schedule_id TEXT PRIMARY KEY,
    schedule_name TEXT NOT NULL UNIQUE,
    workflow_name TEXT NOT NULL,
    workflow_class_name TEXT,
    schedule TEXT NOT NULL,
    status TEXT NOT NULL DEFAULT 'ACTIVE',
    context TEXT NOT NULL
, "last_fired_at" TEXT DEFAULT NULL, "automatic_backfill" BOOLEAN NOT NULL DEFAULT FALSE, "cron_timezone" TEXT DEFAULT NULL, "queue_name" TEXT DEFAULT NULL, "application_name" TEXT DEFAULT NULL);
CREATE TABLE workflow_status (
    workflow_uuid TEXT PRIMARY KEY,
    status TEXT,
    name TEXT,
    authenticated_user TEXT,
    assumed_role TEXT,
    authenticated_roles TEXT,
    request TEXT,
    output TEXT,
    error TEXT,
    executor_id TEXT,
    created_at INTEGER NOT NULL DEFAULT (strftime('%s','now') * 1000),
    updated_at INTEGER NOT NULL DEFAULT (strftime('%s','now') * 1000),
    application_version TEXT,
    application_id TEXT,
    class_name TEXT DEFAULT NULL,
    config_name TEXT DEFAULT NULL,
    recovery_attempts INTEGER DEFAULT 0,
    queue_name TEXT,
    workflow_timeout_ms INTEGER,
    workflow_deadline_epoch_ms INTEGER,
    inputs TEXT,
    started_at_epoch_ms INTEGER,
    deduplication_id TEXT,
    priority INTEGER NOT NULL DEFAULT 0
, queue_partition_key TEXT, forked_from TEXT, "owner_xid" TEXT DEFAULT NULL, "parent_workflow_id" TEXT DEFAULT NULL, "serialization" TEXT DEFAULT NULL, "delay_until_epoch_ms" BIGINT DEFAULT NULL, "was_forked_from" BOOLEAN NOT NULL DEFAULT FALSE, "rate_limited" BOOLEAN NOT NULL DEFAULT FALSE, "completed_at" BIGINT, "attributes" TEXT, "schedule_name" TEXT, "debounce_deadline_epoch_ms" BIGINT DEFAULT NULL, "is_debounced" BOOLEAN NOT NULL DEFAULT FALSE, "application_name" TEXT DEFAULT NULL, "creator_xid" TEXT DEFAULT NULL);
INSERT INTO "workflow_status" VALUES('7221ddfd-fecc-467c-a868-b93ca44c9a2a','SUCCESS','rmctl',NULL,NULL,NULL,NULL,NULL,NULL,'rmctl-db23f35b-916d-4a33-8980-c67359a889e7',1799136299000,1799136299000,'1','',NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,0,NULL,NULL,NULL,NULL,'portable_json',NULL,0,0,1799136299000,'null',NULL,NULL,0,'rmctl','313bbec8-9b1f-4c58-aebf-08ab620d2506');
INSERT INTO "workflow_status" VALUES('1fbb0d3b-e0d2-448c-929b-fd59c7d414d5','SUCCESS','rmctl',NULL,NULL,NULL,NULL,NULL,NULL,'rmctl-db23f35b-916d-4a33-8980-c67359a889e7',1799136299000,1799136299000,'1','',NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,0,NULL,NULL,NULL,NULL,'portable_json',NULL,0,0,1799136299000,'null',NULL,NULL,0,'rmctl','d590687d-43e5-40c8-829d-c84bce7d752d');
INSERT INTO "workflow_status" VALUES('60007129-28e6-46fa-b5e2-e48cf44b24ff','SUCCESS','rmctl',NULL,NULL,NULL,NULL,NULL,NULL,'rmctl-db23f35b-916d-4a33-8980-c67359a889e7',1799136299000,1799136299000,'1','',NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,0,NULL,NULL,NULL,NULL,'portable_json',NULL,1,0,1799136299000,'null',NULL,NULL,0,'rmctl','1ff6d76c-61b8-4ee2-92fc-42acae014fd8');
INSERT INTO "workflow_status" VALUES('8fe789e2-b73f-4547-ad41-db5119044bdf','CANCELLED','rmctl',NULL,NULL,NULL,NULL,NULL,NULL,'rmctl-db23f35b-916d-4a33-8980-c67359a889e7',1799136299000,1799136307000,'1','',NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,0,NULL,NULL,NULL,NULL,'portable_json',NULL,0,0,1799136307000,'null',NULL,NULL,0,'rmctl','58922fe0-69fe-4587-8f02-a3686d2d5e3f');
INSERT INTO "workflow_status" VALUES('b87df001-e3b6-4336-b403-0fcf2f85c90e','CANCELLED','rmctl',NULL,NULL,NULL,NULL,NULL,NULL,'rmctl-db23f35b-916d-4a33-8980-c67359a889e7',1799136299000,1799136299000,'1','',NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,0,NULL,NULL,NULL,NULL,'portable_json',NULL,0,0,1799136299000,'null',NULL,NULL,0,'rmctl','cb4d2723-1e01-4dda-8912-50b307e46266');
INSERT INTO "workflow_status" VALUES('4545800c-e713-4f39-ac11-442a6d2e928e','CANCELLED','rmctl',NULL,NULL,NULL,NULL,NULL,NULL,'rmctl-db23f35b-916d-4a33-8980-c67359a889e7',1799136299000,1799136299000,'1','',NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,0,NULL,NULL,NULL,NULL,'portable_json',NULL,0,0,1799136299000,'null',NULL,NULL,0,'rmctl','0ab8a299-09b4-42e0-a37a-18fea69214d5');
INSERT INTO "workflow_status" VALUES('49289c1c-76f9-4165-a85f-73a2932f0c70','CANCELLED','rmctl',NULL,NULL,NULL,NULL,NULL,NULL,'rmctl-db23f35b-916d-4a33-8980-c67359a889e7',1799136299000,1799136299000,'1','',NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,0,NULL,NULL,NULL,NULL,'portable_json',NULL,0,0,1799136299000,'null',NULL,NULL,0,'rmctl','d6a7d0c7-38d4-4c6f-baa7-bb21c840c4f6');
INSERT INTO "workflow_status" VALUES('d7150e04-f0bc-40ff-a5b2-7f520244d762','SUCCESS','rmctl',NULL,NULL,NULL,NULL,NULL,NULL,'rmctl-db23f35b-916d-4a33-8980-c67359a889e7',1799136299000,1799136299000,'1','',NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,0,NULL,NULL,NULL,NULL,'portable_json',NULL,0,0,1799136299000,'null',NULL,NULL,0,'rmctl','3f5c7fba-4902-4fc7-bc6d-4ee4331b33b3');
INSERT INTO "workflow_status" VALUES('5cf54eef-97ed-4741-95e5-5761853d99be','CANCELLED','rmctl',NULL,NULL,NULL,NULL,NULL,NULL,'rmctl-db23f35b-916d-4a33-8980-c67359a889e7',1799136300000,1799136300000,'1','',NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,0,NULL,'60007129-28e6-46fa-b5e2-e48cf44b24ff',NULL,NULL,'portable_json',NULL,0,0,1799136300000,'null',NULL,NULL,0,'rmctl',NULL);
INSERT INTO "workflow_status" VALUES('7fb9b73e-4107-4202-92f8-a97ffba580d7','PENDING','rmctl',NULL,NULL,NULL,NULL,NULL,NULL,'rmctl-db23f35b-916d-4a33-8980-c67359a889e7',1799136307000,1799136307000,'1','',NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,0,NULL,NULL,'e4a3ca19-29a3-40f2-88af-fe1b347f84a9',NULL,'portable_json',NULL,0,0,NULL,'null',NULL,NULL,0,'rmctl','e4a3ca19-29a3-40f2-88af-fe1b347f84a9');
INSERT INTO "workflow_status" VALUES('aa6eab5a-ee4c-45df-90a9-131d082321b3','PENDING','rmctl',NULL,NULL,NULL,NULL,NULL,NULL,'rmctl-db23f35b-916d-4a33-8980-c67359a889e7',1799136307000,1799136307000,'1','',NULL,NULL,1,NULL,NULL,NULL,NULL,NULL,NULL,0,NULL,NULL,'a9686084-d401-49e9-b4aa-ed8634e0e085',NULL,'portable_json',NULL,0,0,NULL,'null',NULL,NULL,0,'rmctl','a9686084-d401-49e9-b4aa-ed8634e0e085');
CREATE INDEX workflow_status_created_at_index ON workflow_status (created_at);
CREATE INDEX idx_workflow_topic ON notifications (destination_uuid, topic);
CREATE INDEX "idx_workflow_status_delayed" ON "workflow_status" ("delay_until_epoch_ms") WHERE status = 'DELAYED';
CREATE INDEX "idx_workflow_status_forked_from" ON "workflow_status" ("forked_from") WHERE "forked_from" IS NOT NULL;
CREATE INDEX "idx_workflow_status_parent_workflow_id" ON "workflow_status" ("parent_workflow_id") WHERE "parent_workflow_id" IS NOT NULL;
CREATE UNIQUE INDEX "uq_workflow_status_dedup_id" ON "workflow_status" ("queue_name", "deduplication_id") WHERE "deduplication_id" IS NOT NULL;
CREATE INDEX "idx_workflow_status_pending" ON "workflow_status" ("created_at") WHERE "status" = 'PENDING';
CREATE INDEX "idx_workflow_status_failed" ON "workflow_status" ("status", "created_at") WHERE "status" IN ('ERROR', 'CANCELLED', 'MAX_RECOVERY_ATTEMPTS_EXCEEDED');
CREATE INDEX "idx_workflow_status_rate_limited" ON "workflow_status" ("queue_name", "started_at_epoch_ms") WHERE "rate_limited" = TRUE;
CREATE INDEX "idx_workflow_status_completed_at" ON "workflow_status" ("completed_at") WHERE "completed_at" IS NOT NULL;
CREATE INDEX "idx_workflow_status_started_at" ON "workflow_status" ("started_at_epoch_ms") WHERE "started_at_epoch_ms" IS NOT NULL;
CREATE INDEX "idx_workflow_status_schedule_name" ON "workflow_status" ("schedule_name") WHERE "schedule_name" IS NOT NULL;
CREATE UNIQUE INDEX "uq_application_versions_owner_version"
    ON application_versions ("application_name", "version_name")
    WHERE "application_name" IS NOT NULL;
CREATE UNIQUE INDEX "uq_application_versions_unclaimed_version"
    ON application_versions ("version_name")
    WHERE "application_name" IS NULL;
CREATE INDEX idx_workflow_input_retention
    ON workflow_input (retention_timestamp);
CREATE INDEX idx_workflow_output_retention
    ON workflow_output (retention_timestamp);
CREATE INDEX idx_operation_outputs_retention
    ON operation_outputs (retention_timestamp);
CREATE INDEX "idx_workflow_status_in_flight_v2" ON "workflow_status" ("queue_name", "status", "priority", "created_at", "application_name") WHERE "status" IN ('ENQUEUED', 'PENDING');
CREATE INDEX "idx_workflow_status_partition_dequeue_v3" ON "workflow_status" ("queue_name", "status", "queue_partition_key", "priority", "created_at", "workflow_uuid", "application_name") WHERE "status" IN ('ENQUEUED', 'PENDING') AND "queue_partition_key" IS NOT NULL;
CREATE INDEX "idx_operation_outputs_completed_at_function_name_v2" ON "operation_outputs" ("completed_at_epoch_ms", "function_name", "application_name");
CREATE INDEX "idx_workflow_status_deadline" ON "workflow_status" ("workflow_deadline_epoch_ms") WHERE "status" IN ('ENQUEUED', 'PENDING', 'DELAYED') AND "workflow_deadline_epoch_ms" IS NOT NULL;
CREATE INDEX "idx_application_versions_timestamp" ON "application_versions" ("version_timestamp" DESC);
CREATE INDEX "idx_application_versions_owner_timestamp" ON "application_versions" ("application_name", "version_timestamp" DESC);
COMMIT;
