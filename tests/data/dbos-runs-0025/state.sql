BEGIN TRANSACTION;
CREATE TABLE alembic_version (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT alembic_version_pkc PRIMARY KEY (version_num)
);
INSERT INTO "alembic_version" VALUES('0025');
CREATE TABLE allocations (
	id TEXT NOT NULL, 
	uid TEXT NOT NULL, 
	owner_project TEXT NOT NULL, 
	owner_name TEXT NOT NULL, 
	instance TEXT NOT NULL, 
	pool TEXT NOT NULL, 
	node TEXT NOT NULL, 
	capacity_milli BIGINT NOT NULL, 
	cores INTEGER NOT NULL, 
	memory_mib BIGINT NOT NULL, 
	ports TEXT NOT NULL, 
	"exclusive" INTEGER NOT NULL, 
	created_at DOUBLE NOT NULL, 
	kind TEXT DEFAULT 'job' NOT NULL, 
	devices TEXT DEFAULT '[]' NOT NULL, 
	starts_at DOUBLE, 
	ends_at DOUBLE, 
	tenant TEXT, 
	lease INTEGER DEFAULT '0' NOT NULL, 
	holder TEXT, 
	inside TEXT, 
	service INTEGER DEFAULT '0' NOT NULL, 
	counted TEXT DEFAULT '{}' NOT NULL, 
	personal INTEGER DEFAULT '0' NOT NULL, 
	CONSTRAINT pk_allocations PRIMARY KEY (id)
);
CREATE TABLE applied (
	uid TEXT NOT NULL, 
	manager TEXT NOT NULL, 
	document TEXT NOT NULL, 
	at DOUBLE NOT NULL, 
	CONSTRAINT pk_applied PRIMARY KEY (uid, manager), 
	CONSTRAINT fk_applied_uid FOREIGN KEY(uid) REFERENCES resources (uid) ON DELETE CASCADE
);
INSERT INTO "applied" VALUES('1b57e4de-92a1-4fe0-a326-a6856306ffb7','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913629819360661502e+09);
INSERT INTO "applied" VALUES('1b57e4de-92a1-4fe0-a326-a6856306ffb7','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913629819360661502e+09);
INSERT INTO "applied" VALUES('b129c66b-dd19-4ca5-89cd-fe7ff916fd3a','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913629819360661502e+09);
INSERT INTO "applied" VALUES('b129c66b-dd19-4ca5-89cd-fe7ff916fd3a','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913629819360661502e+09);
INSERT INTO "applied" VALUES('aefa47be-a578-4976-8806-c2b0478ab24d','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913629819360661502e+09);
INSERT INTO "applied" VALUES('aefa47be-a578-4976-8806-c2b0478ab24d','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913629819360661502e+09);
INSERT INTO "applied" VALUES('9e3d94e9-a659-4232-bc28-2c9b4a24a42f','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913629819360661502e+09);
INSERT INTO "applied" VALUES('9e3d94e9-a659-4232-bc28-2c9b4a24a42f','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913629819360661502e+09);
INSERT INTO "applied" VALUES('e677d7bd-00b2-4aea-af94-3f21d7f21c8f','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913629819360661502e+09);
INSERT INTO "applied" VALUES('e677d7bd-00b2-4aea-af94-3f21d7f21c8f','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913629819360661502e+09);
INSERT INTO "applied" VALUES('d5a7836c-e42e-42b8-89e1-150231eed210','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913629819360661502e+09);
INSERT INTO "applied" VALUES('d5a7836c-e42e-42b8-89e1-150231eed210','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913629819360661502e+09);
INSERT INTO "applied" VALUES('82aa3058-709f-4947-a602-e8282cc7366f','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913629819360661502e+09);
INSERT INTO "applied" VALUES('82aa3058-709f-4947-a602-e8282cc7366f','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913629819360661502e+09);
INSERT INTO "applied" VALUES('36f59b4f-622f-43a4-8ecc-506c5abc1e64','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913629819360661502e+09);
INSERT INTO "applied" VALUES('36f59b4f-622f-43a4-8ecc-506c5abc1e64','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913629819360661502e+09);
INSERT INTO "applied" VALUES('640405a2-8aaf-4dbc-9509-6aec54475f4e','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913630783669567115e+09);
INSERT INTO "applied" VALUES('640405a2-8aaf-4dbc-9509-6aec54475f4e','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913630783669567115e+09);
INSERT INTO "applied" VALUES('b3a9fc74-d089-4e84-943a-1853455b9d1e','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913630783669567115e+09);
INSERT INTO "applied" VALUES('b3a9fc74-d089-4e84-943a-1853455b9d1e','rmctl','{"annotations":{},"labels":{},"spec":{}}',1.79913630783669567115e+09);
CREATE TABLE blob_chunks (
	blob TEXT NOT NULL, 
	number INTEGER NOT NULL, 
	data BLOB NOT NULL, 
	CONSTRAINT pk_blob_chunks PRIMARY KEY (blob, number)
);
CREATE TABLE blobs (
	id TEXT NOT NULL, 
	project TEXT NOT NULL, 
	digest TEXT NOT NULL, 
	bytes BIGINT NOT NULL, 
	complete INTEGER NOT NULL, 
	at DOUBLE NOT NULL, 
	CONSTRAINT pk_blobs PRIMARY KEY (id)
);
CREATE TABLE catalogs (
	pool TEXT NOT NULL, 
	tier TEXT NOT NULL, 
	revision BIGINT NOT NULL, 
	document TEXT NOT NULL, 
	refreshed_at DOUBLE, 
	due_at DOUBLE, 
	failures INTEGER NOT NULL, 
	CONSTRAINT pk_catalogs PRIMARY KEY (pool, tier, revision)
);
CREATE TABLE changes (
	revision INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, 
	at DOUBLE NOT NULL, 
	type TEXT NOT NULL, 
	kind TEXT NOT NULL, 
	project TEXT NOT NULL, 
	name TEXT NOT NULL, 
	uid TEXT NOT NULL, 
	document TEXT NOT NULL
);
INSERT INTO "changes" VALUES(1,1.79913629775266432756e+09,'ADDED','pool','','default','75954ca1-67ee-45f1-89dc-203b9694f6f4','{"apiVersion":"rmctl/v1","kind":"pool","metadata":{"creationTimestamp":"2027-01-05T08:04:57Z","generation":1,"name":"default","resourceVersion":"0","uid":"75954ca1-67ee-45f1-89dc-203b9694f6f4"},"spec":{"tiers":[{"kind":"local-servers","name":"local","scaleOut":"fixed"}]},"status":{"avoidedZones":[],"claimedCapacity":0.0,"conditions":[],"liveSpares":0,"nodeCount":0,"observedGeneration":0,"reclaims":[],"recommendations":[],"spareTarget":0,"tiers":[],"totalCapacity":0.0,"unavailableNodes":0,"usedCapacityFraction":0.0,"waitingJobs":0}}');
INSERT INTO "changes" VALUES(2,1.79913629775266432756e+09,'ADDED','event','','default','75954ca1-67ee-45f1-89dc-203b9694f6f4','{"count":1,"firstAt":"2027-01-05T08:04:57.753Z","for":"pool/default","kind":"pool","lastAt":"2027-01-05T08:04:57.753Z","message":"created","name":"default","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(3,1.7991362977666954994e+09,'MODIFIED','pool','','default','75954ca1-67ee-45f1-89dc-203b9694f6f4','{"apiVersion":"rmctl/v1","kind":"pool","metadata":{"creationTimestamp":"2027-01-05T08:04:57Z","generation":1,"name":"default","resourceVersion":"1","uid":"75954ca1-67ee-45f1-89dc-203b9694f6f4"},"spec":{"tiers":[{"kind":"local-servers","name":"local","scaleOut":"fixed"}]},"status":{"avoidedZones":[],"claimedCapacity":0.0,"conditions":[{"lastTransitionTime":"2027-01-05T08:04:57.767Z","message":"has no nodes. Run `rmctl node join NAME --pool default` to get a join command","observedGeneration":1,"reason":"NoNodes","status":"False","type":"Ready"}],"liveSpares":0,"nodeCount":0,"observedGeneration":1,"reclaims":[],"recommendations":[],"spareTarget":0,"tiers":[{"backoff":[],"freeCapacity":0.0,"name":"local","nodes":0,"prospective":0,"unavailable":0}],"totalCapacity":0.0,"unavailableNodes":0,"usedCapacityFraction":0.0,"waitingJobs":0}}');
INSERT INTO "changes" VALUES(4,1.79913629819360661502e+09,'ADDED','task','default','waiting','1b57e4de-92a1-4fe0-a326-a6856306ffb7','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"waiting","namespace":"default","resourceVersion":"0","uid":"1b57e4de-92a1-4fe0-a326-a6856306ffb7"},"spec":{},"status":{"conditions":[],"observedGeneration":0}}');
INSERT INTO "changes" VALUES(5,1.79913629819360661502e+09,'ADDED','event','default','waiting','1b57e4de-92a1-4fe0-a326-a6856306ffb7','{"count":1,"firstAt":"2027-01-05T08:04:58.194Z","for":"task/waiting","kind":"task","lastAt":"2027-01-05T08:04:58.194Z","message":"created","name":"waiting","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(6,1.79913629819360661502e+09,'ADDED','event','default','waiting','1b57e4de-92a1-4fe0-a326-a6856306ffb7','{"count":1,"firstAt":"2027-01-05T08:04:58.194Z","for":"task/waiting","kind":"task","lastAt":"2027-01-05T08:04:58.194Z","message":"root created generation 1","name":"waiting","payload":{"by":"root","reason":"","verb":"created generation 1"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(7,1.79913629819360661502e+09,'ADDED','task','default','succeeded','b129c66b-dd19-4ca5-89cd-fe7ff916fd3a','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"succeeded","namespace":"default","resourceVersion":"0","uid":"b129c66b-dd19-4ca5-89cd-fe7ff916fd3a"},"spec":{},"status":{"conditions":[],"observedGeneration":0}}');
INSERT INTO "changes" VALUES(8,1.79913629819360661502e+09,'ADDED','event','default','succeeded','b129c66b-dd19-4ca5-89cd-fe7ff916fd3a','{"count":1,"firstAt":"2027-01-05T08:04:58.194Z","for":"task/succeeded","kind":"task","lastAt":"2027-01-05T08:04:58.194Z","message":"created","name":"succeeded","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(9,1.79913629819360661502e+09,'ADDED','event','default','succeeded','b129c66b-dd19-4ca5-89cd-fe7ff916fd3a','{"count":1,"firstAt":"2027-01-05T08:04:58.194Z","for":"task/succeeded","kind":"task","lastAt":"2027-01-05T08:04:58.194Z","message":"root created generation 1","name":"succeeded","payload":{"by":"root","reason":"","verb":"created generation 1"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(10,1.79913629819360661502e+09,'ADDED','task','default','failed','aefa47be-a578-4976-8806-c2b0478ab24d','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"failed","namespace":"default","resourceVersion":"0","uid":"aefa47be-a578-4976-8806-c2b0478ab24d"},"spec":{},"status":{"conditions":[],"observedGeneration":0}}');
INSERT INTO "changes" VALUES(11,1.79913629819360661502e+09,'ADDED','event','default','failed','aefa47be-a578-4976-8806-c2b0478ab24d','{"count":1,"firstAt":"2027-01-05T08:04:58.194Z","for":"task/failed","kind":"task","lastAt":"2027-01-05T08:04:58.194Z","message":"created","name":"failed","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(12,1.79913629819360661502e+09,'ADDED','event','default','failed','aefa47be-a578-4976-8806-c2b0478ab24d','{"count":1,"firstAt":"2027-01-05T08:04:58.194Z","for":"task/failed","kind":"task","lastAt":"2027-01-05T08:04:58.194Z","message":"root created generation 1","name":"failed","payload":{"by":"root","reason":"","verb":"created generation 1"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(13,1.79913629819360661502e+09,'ADDED','task','default','forked','9e3d94e9-a659-4232-bc28-2c9b4a24a42f','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"forked","namespace":"default","resourceVersion":"0","uid":"9e3d94e9-a659-4232-bc28-2c9b4a24a42f"},"spec":{},"status":{"conditions":[],"observedGeneration":0}}');
INSERT INTO "changes" VALUES(14,1.79913629819360661502e+09,'ADDED','event','default','forked','9e3d94e9-a659-4232-bc28-2c9b4a24a42f','{"count":1,"firstAt":"2027-01-05T08:04:58.194Z","for":"task/forked","kind":"task","lastAt":"2027-01-05T08:04:58.194Z","message":"created","name":"forked","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(15,1.79913629819360661502e+09,'ADDED','event','default','forked','9e3d94e9-a659-4232-bc28-2c9b4a24a42f','{"count":1,"firstAt":"2027-01-05T08:04:58.194Z","for":"task/forked","kind":"task","lastAt":"2027-01-05T08:04:58.194Z","message":"root created generation 1","name":"forked","payload":{"by":"root","reason":"","verb":"created generation 1"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(16,1.79913629819360661502e+09,'ADDED','task','default','queued','e677d7bd-00b2-4aea-af94-3f21d7f21c8f','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"queued","namespace":"default","resourceVersion":"0","uid":"e677d7bd-00b2-4aea-af94-3f21d7f21c8f"},"spec":{},"status":{"conditions":[],"observedGeneration":0}}');
INSERT INTO "changes" VALUES(17,1.79913629819360661502e+09,'ADDED','event','default','queued','e677d7bd-00b2-4aea-af94-3f21d7f21c8f','{"count":1,"firstAt":"2027-01-05T08:04:58.194Z","for":"task/queued","kind":"task","lastAt":"2027-01-05T08:04:58.194Z","message":"created","name":"queued","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(18,1.79913629819360661502e+09,'ADDED','event','default','queued','e677d7bd-00b2-4aea-af94-3f21d7f21c8f','{"count":1,"firstAt":"2027-01-05T08:04:58.194Z","for":"task/queued","kind":"task","lastAt":"2027-01-05T08:04:58.194Z","message":"root created generation 1","name":"queued","payload":{"by":"root","reason":"","verb":"created generation 1"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(19,1.79913629819360661502e+09,'ADDED','task','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"retried","namespace":"default","resourceVersion":"0","uid":"d5a7836c-e42e-42b8-89e1-150231eed210"},"spec":{},"status":{"conditions":[],"observedGeneration":0}}');
INSERT INTO "changes" VALUES(20,1.79913629819360661502e+09,'ADDED','event','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"count":1,"firstAt":"2027-01-05T08:04:58.194Z","for":"task/retried","kind":"task","lastAt":"2027-01-05T08:04:58.194Z","message":"created","name":"retried","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(21,1.79913629819360661502e+09,'ADDED','event','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"count":1,"firstAt":"2027-01-05T08:04:58.194Z","for":"task/retried","kind":"task","lastAt":"2027-01-05T08:04:58.194Z","message":"root created generation 1","name":"retried","payload":{"by":"root","reason":"","verb":"created generation 1"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(22,1.79913629819360661502e+09,'ADDED','task','default','nested','82aa3058-709f-4947-a602-e8282cc7366f','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"nested","namespace":"default","resourceVersion":"0","uid":"82aa3058-709f-4947-a602-e8282cc7366f"},"spec":{},"status":{"conditions":[],"observedGeneration":0}}');
INSERT INTO "changes" VALUES(23,1.79913629819360661502e+09,'ADDED','event','default','nested','82aa3058-709f-4947-a602-e8282cc7366f','{"count":1,"firstAt":"2027-01-05T08:04:58.194Z","for":"task/nested","kind":"task","lastAt":"2027-01-05T08:04:58.194Z","message":"created","name":"nested","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(24,1.79913629819360661502e+09,'ADDED','event','default','nested','82aa3058-709f-4947-a602-e8282cc7366f','{"count":1,"firstAt":"2027-01-05T08:04:58.194Z","for":"task/nested","kind":"task","lastAt":"2027-01-05T08:04:58.194Z","message":"root created generation 1","name":"nested","payload":{"by":"root","reason":"","verb":"created generation 1"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(25,1.79913629819360661502e+09,'ADDED','task','default','job','36f59b4f-622f-43a4-8ecc-506c5abc1e64','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"job","namespace":"default","resourceVersion":"0","uid":"36f59b4f-622f-43a4-8ecc-506c5abc1e64"},"spec":{},"status":{"conditions":[],"observedGeneration":0}}');
INSERT INTO "changes" VALUES(26,1.79913629819360661502e+09,'ADDED','event','default','job','36f59b4f-622f-43a4-8ecc-506c5abc1e64','{"count":1,"firstAt":"2027-01-05T08:04:58.194Z","for":"task/job","kind":"task","lastAt":"2027-01-05T08:04:58.194Z","message":"created","name":"job","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(27,1.79913629819360661502e+09,'ADDED','event','default','job','36f59b4f-622f-43a4-8ecc-506c5abc1e64','{"count":1,"firstAt":"2027-01-05T08:04:58.194Z","for":"task/job","kind":"task","lastAt":"2027-01-05T08:04:58.194Z","message":"root created generation 1","name":"job","payload":{"by":"root","reason":"","verb":"created generation 1"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(28,1.79913629820254778865e+09,'ADDED','event','default','succeeded','b129c66b-dd19-4ca5-89cd-fe7ff916fd3a','{"count":1,"firstAt":"2027-01-05T08:04:58.203Z","for":"task/succeeded","kind":"task","lastAt":"2027-01-05T08:04:58.203Z","message":"ship succeeded: attempt 1, run 7221ddfd-fecc-467c-a868-b93ca44c9a2a","name":"succeeded","payload":{},"severity":"Normal","type":"WorkflowRequested"}');
INSERT INTO "changes" VALUES(29,1.79913629821552419662e+09,'MODIFIED','task','default','succeeded','b129c66b-dd19-4ca5-89cd-fe7ff916fd3a','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"succeeded","namespace":"default","resourceVersion":"7","uid":"b129c66b-dd19-4ca5-89cd-fe7ff916fd3a"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.216Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"succeeded","runId":"7221ddfd-fecc-467c-a868-b93ca44c9a2a","state":"pending"}}}');
INSERT INTO "changes" VALUES(30,1.79913629825373697287e+09,'ADDED','event','default','forked','9e3d94e9-a659-4232-bc28-2c9b4a24a42f','{"count":1,"firstAt":"2027-01-05T08:04:58.254Z","for":"task/forked","kind":"task","lastAt":"2027-01-05T08:04:58.254Z","message":"ship forked: attempt 1, run 60007129-28e6-46fa-b5e2-e48cf44b24ff","name":"forked","payload":{},"severity":"Normal","type":"WorkflowRequested"}');
INSERT INTO "changes" VALUES(31,1.7991362982585802078e+09,'ADDED','event','default','queued','e677d7bd-00b2-4aea-af94-3f21d7f21c8f','{"count":1,"firstAt":"2027-01-05T08:04:58.259Z","for":"task/queued","kind":"task","lastAt":"2027-01-05T08:04:58.259Z","message":"ship queued: attempt 1, run 1fbb0d3b-e0d2-448c-929b-fd59c7d414d5","name":"queued","payload":{},"severity":"Normal","type":"WorkflowRequested"}');
INSERT INTO "changes" VALUES(32,1.7991362982611641884e+09,'ADDED','event','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"count":1,"firstAt":"2027-01-05T08:04:58.261Z","for":"task/retried","kind":"task","lastAt":"2027-01-05T08:04:58.261Z","message":"ship retried: attempt 1, run 8fe789e2-b73f-4547-ad41-db5119044bdf","name":"retried","payload":{},"severity":"Normal","type":"WorkflowRequested"}');
INSERT INTO "changes" VALUES(33,1.799136298266102314e+09,'MODIFIED','task','default','forked','9e3d94e9-a659-4232-bc28-2c9b4a24a42f','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"forked","namespace":"default","resourceVersion":"13","uid":"9e3d94e9-a659-4232-bc28-2c9b4a24a42f"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.266Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"forked","runId":"60007129-28e6-46fa-b5e2-e48cf44b24ff","state":"pending"}}}');
INSERT INTO "changes" VALUES(34,1.79913629826652097707e+09,'MODIFIED','task','default','queued','e677d7bd-00b2-4aea-af94-3f21d7f21c8f','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"queued","namespace":"default","resourceVersion":"16","uid":"e677d7bd-00b2-4aea-af94-3f21d7f21c8f"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.267Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"queued","runId":"1fbb0d3b-e0d2-448c-929b-fd59c7d414d5","state":"pending"}}}');
INSERT INTO "changes" VALUES(35,1.7991362982667212486e+09,'MODIFIED','task','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"retried","namespace":"default","resourceVersion":"19","uid":"d5a7836c-e42e-42b8-89e1-150231eed210"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.267Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"retried","runId":"8fe789e2-b73f-4547-ad41-db5119044bdf","state":"pending"}}}');
INSERT INTO "changes" VALUES(36,1.79913629827069807051e+09,'ADDED','event','default','nested','82aa3058-709f-4947-a602-e8282cc7366f','{"count":1,"firstAt":"2027-01-05T08:04:58.271Z","for":"task/nested","kind":"task","lastAt":"2027-01-05T08:04:58.271Z","message":"ship nested: attempt 1, run b87df001-e3b6-4336-b403-0fcf2f85c90e","name":"nested","payload":{},"severity":"Normal","type":"WorkflowRequested"}');
INSERT INTO "changes" VALUES(37,1.79913629827425074572e+09,'ADDED','event','default','job','36f59b4f-622f-43a4-8ecc-506c5abc1e64','{"count":1,"firstAt":"2027-01-05T08:04:58.274Z","for":"task/job","kind":"task","lastAt":"2027-01-05T08:04:58.274Z","message":"ship job: attempt 1, run 4545800c-e713-4f39-ac11-442a6d2e928e","name":"job","payload":{},"severity":"Normal","type":"WorkflowRequested"}');
INSERT INTO "changes" VALUES(38,1.79913629827617335319e+09,'MODIFIED','task','default','nested','82aa3058-709f-4947-a602-e8282cc7366f','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"nested","namespace":"default","resourceVersion":"22","uid":"82aa3058-709f-4947-a602-e8282cc7366f"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.276Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"nested","runId":"b87df001-e3b6-4336-b403-0fcf2f85c90e","state":"pending"}}}');
INSERT INTO "changes" VALUES(39,1.79913629827649283405e+09,'MODIFIED','task','default','job','36f59b4f-622f-43a4-8ecc-506c5abc1e64','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"job","namespace":"default","resourceVersion":"25","uid":"36f59b4f-622f-43a4-8ecc-506c5abc1e64"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.276Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"job","runId":"4545800c-e713-4f39-ac11-442a6d2e928e","state":"pending"}}}');
INSERT INTO "changes" VALUES(40,1.79913629850964951507e+09,'ADDED','event','default','waiting','1b57e4de-92a1-4fe0-a326-a6856306ffb7','{"count":1,"firstAt":"2027-01-05T08:04:58.510Z","for":"task/waiting","kind":"task","lastAt":"2027-01-05T08:04:58.510Z","message":"ship waiting: attempt 1, run 49289c1c-76f9-4165-a85f-73a2932f0c70","name":"waiting","payload":{},"severity":"Normal","type":"WorkflowRequested"}');
INSERT INTO "changes" VALUES(41,1.79913629851451182368e+09,'MODIFIED','task','default','waiting','1b57e4de-92a1-4fe0-a326-a6856306ffb7','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"waiting","namespace":"default","resourceVersion":"4","uid":"1b57e4de-92a1-4fe0-a326-a6856306ffb7"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.515Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"waiting","runId":"49289c1c-76f9-4165-a85f-73a2932f0c70","state":"pending"}}}');
INSERT INTO "changes" VALUES(42,1.79913629852053737635e+09,'ADDED','event','default','failed','aefa47be-a578-4976-8806-c2b0478ab24d','{"count":1,"firstAt":"2027-01-05T08:04:58.521Z","for":"task/failed","kind":"task","lastAt":"2027-01-05T08:04:58.521Z","message":"ship failed: attempt 1, run d7150e04-f0bc-40ff-a5b2-7f520244d762","name":"failed","payload":{},"severity":"Normal","type":"WorkflowRequested"}');
INSERT INTO "changes" VALUES(43,1.79913629852613067626e+09,'MODIFIED','task','default','failed','aefa47be-a578-4976-8806-c2b0478ab24d','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"failed","namespace":"default","resourceVersion":"10","uid":"aefa47be-a578-4976-8806-c2b0478ab24d"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.526Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"failed","runId":"d7150e04-f0bc-40ff-a5b2-7f520244d762","state":"pending"}}}');
INSERT INTO "changes" VALUES(44,1.7991362993894197941e+09,'ADDED','event','default','succeeded','b129c66b-dd19-4ca5-89cd-fe7ff916fd3a','{"count":1,"firstAt":"2027-01-05T08:04:59.389Z","for":"task/succeeded","kind":"task","lastAt":"2027-01-05T08:04:59.389Z","message":"ship succeeded: succeeded","name":"succeeded","payload":{},"severity":"Normal","type":"WorkflowStateChanged"}');
INSERT INTO "changes" VALUES(45,1.79913629939880943299e+09,'MODIFIED','task','default','succeeded','b129c66b-dd19-4ca5-89cd-fe7ff916fd3a','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"succeeded","namespace":"default","resourceVersion":"29","uid":"b129c66b-dd19-4ca5-89cd-fe7ff916fd3a"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.216Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"succeeded","runId":"7221ddfd-fecc-467c-a868-b93ca44c9a2a","state":"succeeded"}}}');
INSERT INTO "changes" VALUES(46,1.7991362994367487431e+09,'ADDED','event','default','forked','9e3d94e9-a659-4232-bc28-2c9b4a24a42f','{"count":1,"firstAt":"2027-01-05T08:04:59.437Z","for":"task/forked","kind":"task","lastAt":"2027-01-05T08:04:59.437Z","message":"ship forked: failed, ValueError: broken in 0.7.0 (ship.workflow.py:18)","name":"forked","payload":{},"severity":"Warning","type":"WorkflowStateChanged"}');
INSERT INTO "changes" VALUES(47,1.79913629944270586974e+09,'MODIFIED','task','default','forked','9e3d94e9-a659-4232-bc28-2c9b4a24a42f','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"forked","namespace":"default","resourceVersion":"33","uid":"9e3d94e9-a659-4232-bc28-2c9b4a24a42f"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.266Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"forked","runId":"60007129-28e6-46fa-b5e2-e48cf44b24ff","state":"failed"}}}');
INSERT INTO "changes" VALUES(48,1.79913629944515514368e+09,'ADDED','event','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"count":1,"firstAt":"2027-01-05T08:04:59.445Z","for":"task/retried","kind":"task","lastAt":"2027-01-05T08:04:59.445Z","message":"ship retried: waiting, first","name":"retried","payload":{},"severity":"Warning","type":"WorkflowStateChanged"}');
INSERT INTO "changes" VALUES(49,1.79913629945122289653e+09,'MODIFIED','task','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"retried","namespace":"default","resourceVersion":"35","uid":"d5a7836c-e42e-42b8-89e1-150231eed210"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.267Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"retried","runId":"8fe789e2-b73f-4547-ad41-db5119044bdf","state":"waiting"}}}');
INSERT INTO "changes" VALUES(50,1.79913629945396137234e+09,'ADDED','event','default','nested','82aa3058-709f-4947-a602-e8282cc7366f','{"count":1,"firstAt":"2027-01-05T08:04:59.454Z","for":"task/nested","kind":"task","lastAt":"2027-01-05T08:04:59.454Z","message":"ship nested: waiting, approval","name":"nested","payload":{},"severity":"Warning","type":"WorkflowStateChanged"}');
INSERT INTO "changes" VALUES(51,1.79913629946877336499e+09,'MODIFIED','task','default','nested','82aa3058-709f-4947-a602-e8282cc7366f','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"nested","namespace":"default","resourceVersion":"38","uid":"82aa3058-709f-4947-a602-e8282cc7366f"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.276Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"nested","runId":"b87df001-e3b6-4336-b403-0fcf2f85c90e","state":"waiting"}}}');
INSERT INTO "changes" VALUES(52,1.79913629947721362117e+09,'ADDED','event','default','queued','e677d7bd-00b2-4aea-af94-3f21d7f21c8f','{"count":1,"firstAt":"2027-01-05T08:04:59.477Z","for":"task/queued","kind":"task","lastAt":"2027-01-05T08:04:59.477Z","message":"ship queued: failed, ValueError: broken in 0.7.0 (ship.workflow.py:18)","name":"queued","payload":{},"severity":"Warning","type":"WorkflowStateChanged"}');
INSERT INTO "changes" VALUES(53,1.79913629947959542278e+09,'ADDED','event','default','job','36f59b4f-622f-43a4-8ecc-506c5abc1e64','{"count":1,"firstAt":"2027-01-05T08:04:59.480Z","for":"task/job","kind":"task","lastAt":"2027-01-05T08:04:59.480Z","message":"ship job: waiting, approval","name":"job","payload":{},"severity":"Warning","type":"WorkflowStateChanged"}');
INSERT INTO "changes" VALUES(54,1.79913629949053359034e+09,'MODIFIED','task','default','queued','e677d7bd-00b2-4aea-af94-3f21d7f21c8f','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"queued","namespace":"default","resourceVersion":"34","uid":"e677d7bd-00b2-4aea-af94-3f21d7f21c8f"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.267Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"queued","runId":"1fbb0d3b-e0d2-448c-929b-fd59c7d414d5","state":"failed"}}}');
INSERT INTO "changes" VALUES(55,1.79913629949129557608e+09,'MODIFIED','task','default','job','36f59b4f-622f-43a4-8ecc-506c5abc1e64','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"job","namespace":"default","resourceVersion":"39","uid":"36f59b4f-622f-43a4-8ecc-506c5abc1e64"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.276Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"job","runId":"4545800c-e713-4f39-ac11-442a6d2e928e","state":"waiting"}}}');
INSERT INTO "changes" VALUES(56,1799136299.49506,'ADDED','event','default','failed','aefa47be-a578-4976-8806-c2b0478ab24d','{"count":1,"firstAt":"2027-01-05T08:04:59.495Z","for":"task/failed","kind":"task","lastAt":"2027-01-05T08:04:59.495Z","message":"ship failed: failed, ValueError: broken in 0.7.0 (ship.workflow.py:18)","name":"failed","payload":{},"severity":"Warning","type":"WorkflowStateChanged"}');
INSERT INTO "changes" VALUES(57,1.79913629950271797179e+09,'MODIFIED','task','default','failed','aefa47be-a578-4976-8806-c2b0478ab24d','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"failed","namespace":"default","resourceVersion":"43","uid":"aefa47be-a578-4976-8806-c2b0478ab24d"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.526Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"failed","runId":"d7150e04-f0bc-40ff-a5b2-7f520244d762","state":"failed"}}}');
INSERT INTO "changes" VALUES(58,1.79913629950671887392e+09,'ADDED','event','default','waiting','1b57e4de-92a1-4fe0-a326-a6856306ffb7','{"count":1,"firstAt":"2027-01-05T08:04:59.507Z","for":"task/waiting","kind":"task","lastAt":"2027-01-05T08:04:59.507Z","message":"ship waiting: a replay of step \"token\" will lack a secret, which is masked in storage: return plain data from the step","name":"waiting","payload":{},"severity":"Warning","type":"WorkflowReplayDiffers"}');
INSERT INTO "changes" VALUES(59,1.79913629951522660251e+09,'ADDED','event','default','waiting','1b57e4de-92a1-4fe0-a326-a6856306ffb7','{"count":1,"firstAt":"2027-01-05T08:04:59.515Z","for":"task/waiting","kind":"task","lastAt":"2027-01-05T08:04:59.515Z","message":"ship waiting: waiting, approval","name":"waiting","payload":{},"severity":"Warning","type":"WorkflowStateChanged"}');
INSERT INTO "changes" VALUES(60,1.79913629951796889307e+09,'MODIFIED','task','default','waiting','1b57e4de-92a1-4fe0-a326-a6856306ffb7','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"waiting","namespace":"default","resourceVersion":"41","uid":"1b57e4de-92a1-4fe0-a326-a6856306ffb7"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.515Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"waiting","runId":"49289c1c-76f9-4165-a85f-73a2932f0c70","state":"waiting"}}}');
INSERT INTO "changes" VALUES(61,1.79913630053657221793e+09,'ADDED','event','default','forked','9e3d94e9-a659-4232-bc28-2c9b4a24a42f','{"count":1,"firstAt":"2027-01-05T08:05:00.537Z","for":"task/forked","kind":"task","lastAt":"2027-01-05T08:05:00.537Z","message":"ship forked: attempt 2, run 5cf54eef-97ed-4741-95e5-5761853d99be","name":"forked","payload":{},"severity":"Normal","type":"WorkflowRequested"}');
INSERT INTO "changes" VALUES(62,1.79913630053657221793e+09,'ADDED','event','default','forked','9e3d94e9-a659-4232-bc28-2c9b4a24a42f','{"count":1,"firstAt":"2027-01-05T08:05:00.537Z","for":"task/forked","kind":"task","lastAt":"2027-01-05T08:05:00.537Z","message":"root fork ship forked: fixed","name":"forked","payload":{"by":"root","reason":"fixed","run":"5cf54eef-97ed-4741-95e5-5761853d99be","verb":"fork ship forked"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(63,1.79913630074469065665e+09,'ADDED','event','default','forked','9e3d94e9-a659-4232-bc28-2c9b4a24a42f','{"count":1,"firstAt":"2027-01-05T08:05:00.745Z","for":"task/forked","kind":"task","lastAt":"2027-01-05T08:05:00.745Z","message":"ship forked: waiting, approval","name":"forked","payload":{},"severity":"Warning","type":"WorkflowStateChanged"}');
INSERT INTO "changes" VALUES(64,1.79913630074892544742e+09,'MODIFIED','task','default','forked','9e3d94e9-a659-4232-bc28-2c9b4a24a42f','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"forked","namespace":"default","resourceVersion":"47","uid":"9e3d94e9-a659-4232-bc28-2c9b4a24a42f"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.266Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":2,"requestId":"forked","runId":"5cf54eef-97ed-4741-95e5-5761853d99be","state":"waiting"}}}');
INSERT INTO "changes" VALUES(65,1.79913630126047086716e+09,'ADDED','event','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"count":1,"firstAt":"2027-01-05T08:05:01.260Z","for":"task/retried","kind":"task","lastAt":"2027-01-05T08:05:01.260Z","message":"ship retried: pending","name":"retried","payload":{},"severity":"Normal","type":"WorkflowStateChanged"}');
INSERT INTO "changes" VALUES(66,1.79913630126047086716e+09,'ADDED','event','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"count":1,"firstAt":"2027-01-05T08:05:01.260Z","for":"task/retried","kind":"task","lastAt":"2027-01-05T08:05:01.260Z","message":"root resume ship retried: approved","name":"retried","payload":{"by":"root","reason":"approved","run":"8fe789e2-b73f-4547-ad41-db5119044bdf","verb":"resume ship retried"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(67,1.79913630127896904944e+09,'MODIFIED','task','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"retried","namespace":"default","resourceVersion":"49","uid":"d5a7836c-e42e-42b8-89e1-150231eed210"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.267Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"retried","runId":"8fe789e2-b73f-4547-ad41-db5119044bdf","state":"running"}}}');
INSERT INTO "changes" VALUES(68,1.7991363015661659241e+09,'ADDED','event','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"count":1,"firstAt":"2027-01-05T08:05:01.566Z","for":"task/retried","kind":"task","lastAt":"2027-01-05T08:05:01.566Z","message":"ship retried: interrupted, /srv/rmctl/project/.rm/workflows/ship.workflow.py: line 1: NameError: name ''Python'' is not defined","name":"retried","payload":{},"severity":"Warning","type":"WorkflowStateChanged"}');
INSERT INTO "changes" VALUES(69,1.79913630157144880297e+09,'ADDED','event','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"count":1,"firstAt":"2027-01-05T08:05:01.571Z","for":"task/retried","kind":"task","lastAt":"2027-01-05T08:05:01.571Z","message":"ship retried: attempt 2, run 73cb712a-73fa-4c61-b67b-b9f35c6eda71","name":"retried","payload":{},"severity":"Normal","type":"WorkflowRequested"}');
INSERT INTO "changes" VALUES(70,1.79913630157408404352e+09,'MODIFIED','task','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"retried","namespace":"default","resourceVersion":"67","uid":"d5a7836c-e42e-42b8-89e1-150231eed210"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.267Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":2,"requestId":"retried","runId":"73cb712a-73fa-4c61-b67b-b9f35c6eda71","state":"pending"}}}');
INSERT INTO "changes" VALUES(71,1.79913630176301026341e+09,'MODIFIED','event','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"count":2,"firstAt":"2027-01-05T08:05:01.566Z","for":"task/retried","kind":"task","lastAt":"2027-01-05T08:05:01.763Z","message":"ship retried: interrupted, /srv/rmctl/project/.rm/workflows/ship.workflow.py: line 1: NameError: name ''Python'' is not defined","name":"retried","payload":{},"severity":"Warning","type":"WorkflowStateChanged"}');
INSERT INTO "changes" VALUES(72,1.79913630677106165887e+09,'ADDED','event','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"count":1,"firstAt":"2027-01-05T08:05:06.771Z","for":"task/retried","kind":"task","lastAt":"2027-01-05T08:05:06.771Z","message":"ship retried: attempt 3, run 8c771dfb-b7fd-4390-a2a8-77ad7aa597da","name":"retried","payload":{},"severity":"Normal","type":"WorkflowRequested"}');
INSERT INTO "changes" VALUES(73,1.79913630677383112911e+09,'MODIFIED','task','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"retried","namespace":"default","resourceVersion":"70","uid":"d5a7836c-e42e-42b8-89e1-150231eed210"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.267Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":3,"requestId":"retried","runId":"8c771dfb-b7fd-4390-a2a8-77ad7aa597da","state":"pending"}}}');
INSERT INTO "changes" VALUES(74,1.79913630719361329083e+09,'ADDED','event','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"count":1,"firstAt":"2027-01-05T08:05:07.194Z","for":"task/retried","kind":"task","lastAt":"2027-01-05T08:05:07.194Z","message":"ship retried: waiting, approval","name":"retried","payload":{},"severity":"Warning","type":"WorkflowStateChanged"}');
INSERT INTO "changes" VALUES(75,1.79913630719826078416e+09,'MODIFIED','task','default','retried','d5a7836c-e42e-42b8-89e1-150231eed210','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:04:58Z","generation":1,"name":"retried","namespace":"default","resourceVersion":"73","uid":"d5a7836c-e42e-42b8-89e1-150231eed210"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.267Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":3,"requestId":"retried","runId":"8c771dfb-b7fd-4390-a2a8-77ad7aa597da","state":"waiting"}}}');
INSERT INTO "changes" VALUES(76,1.79913630783669567115e+09,'ADDED','task','default','killed','640405a2-8aaf-4dbc-9509-6aec54475f4e','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:05:07Z","generation":1,"name":"killed","namespace":"default","resourceVersion":"0","uid":"640405a2-8aaf-4dbc-9509-6aec54475f4e"},"spec":{},"status":{"conditions":[],"observedGeneration":0}}');
INSERT INTO "changes" VALUES(77,1.79913630783669567115e+09,'ADDED','event','default','killed','640405a2-8aaf-4dbc-9509-6aec54475f4e','{"count":1,"firstAt":"2027-01-05T08:05:07.837Z","for":"task/killed","kind":"task","lastAt":"2027-01-05T08:05:07.837Z","message":"created","name":"killed","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(78,1.79913630783669567115e+09,'ADDED','event','default','killed','640405a2-8aaf-4dbc-9509-6aec54475f4e','{"count":1,"firstAt":"2027-01-05T08:05:07.837Z","for":"task/killed","kind":"task","lastAt":"2027-01-05T08:05:07.837Z","message":"root created generation 1","name":"killed","payload":{"by":"root","reason":"","verb":"created generation 1"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(79,1.79913630783669567115e+09,'ADDED','task','default','uncertain','b3a9fc74-d089-4e84-943a-1853455b9d1e','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:05:07Z","generation":1,"name":"uncertain","namespace":"default","resourceVersion":"0","uid":"b3a9fc74-d089-4e84-943a-1853455b9d1e"},"spec":{},"status":{"conditions":[],"observedGeneration":0}}');
INSERT INTO "changes" VALUES(80,1.79913630783669567115e+09,'ADDED','event','default','uncertain','b3a9fc74-d089-4e84-943a-1853455b9d1e','{"count":1,"firstAt":"2027-01-05T08:05:07.837Z","for":"task/uncertain","kind":"task","lastAt":"2027-01-05T08:05:07.837Z","message":"created","name":"uncertain","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(81,1.79913630783669567115e+09,'ADDED','event','default','uncertain','b3a9fc74-d089-4e84-943a-1853455b9d1e','{"count":1,"firstAt":"2027-01-05T08:05:07.837Z","for":"task/uncertain","kind":"task","lastAt":"2027-01-05T08:05:07.837Z","message":"root created generation 1","name":"uncertain","payload":{"by":"root","reason":"","verb":"created generation 1"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(82,1.79913630784234595304e+09,'ADDED','event','default','killed','640405a2-8aaf-4dbc-9509-6aec54475f4e','{"count":1,"firstAt":"2027-01-05T08:05:07.842Z","for":"task/killed","kind":"task","lastAt":"2027-01-05T08:05:07.842Z","message":"ship killed: attempt 1, run 7fb9b73e-4107-4202-92f8-a97ffba580d7","name":"killed","payload":{},"severity":"Normal","type":"WorkflowRequested"}');
INSERT INTO "changes" VALUES(83,1.79913630784869527819e+09,'ADDED','event','default','uncertain','b3a9fc74-d089-4e84-943a-1853455b9d1e','{"count":1,"firstAt":"2027-01-05T08:05:07.849Z","for":"task/uncertain","kind":"task","lastAt":"2027-01-05T08:05:07.849Z","message":"ship uncertain: attempt 1, run aa6eab5a-ee4c-45df-90a9-131d082321b3","name":"uncertain","payload":{},"severity":"Normal","type":"WorkflowRequested"}');
INSERT INTO "changes" VALUES(84,1.79913630785129833224e+09,'MODIFIED','task','default','killed','640405a2-8aaf-4dbc-9509-6aec54475f4e','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:05:07Z","generation":1,"name":"killed","namespace":"default","resourceVersion":"76","uid":"640405a2-8aaf-4dbc-9509-6aec54475f4e"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:05:07.851Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"killed","runId":"7fb9b73e-4107-4202-92f8-a97ffba580d7","state":"pending"}}}');
INSERT INTO "changes" VALUES(85,1.79913630785174012182e+09,'MODIFIED','task','default','uncertain','b3a9fc74-d089-4e84-943a-1853455b9d1e','{"apiVersion":"rmctl/v1","kind":"task","metadata":{"creationTimestamp":"2027-01-05T08:05:07Z","generation":1,"name":"uncertain","namespace":"default","resourceVersion":"79","uid":"b3a9fc74-d089-4e84-943a-1853455b9d1e"},"spec":{},"status":{"conditions":[{"lastTransitionTime":"2027-01-05T08:05:07.852Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"uncertain","runId":"aa6eab5a-ee4c-45df-90a9-131d082321b3","state":"pending"}}}');
INSERT INTO "changes" VALUES(86,1.79913630842252683641e+09,'ADDED','event','','server','server','{"count":1,"firstAt":"2027-01-05T08:05:08.423Z","for":"server/server","kind":"server","lastAt":"2027-01-05T08:05:08.423Z","message":"root paused all effects: upgrade","name":"server","payload":{"by":"root","reason":"upgrade","verb":"paused all effects"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(87,1.79913630848110866547e+09,'ADDED','event','default','queued','e677d7bd-00b2-4aea-af94-3f21d7f21c8f','{"count":1,"firstAt":"2027-01-05T08:05:08.481Z","for":"task/queued","kind":"task","lastAt":"2027-01-05T08:05:08.481Z","message":"ship queued: attempt 2, run 01d9f893-ef05-4339-82cf-62dd6745257a","name":"queued","payload":{},"severity":"Normal","type":"WorkflowRequested"}');
INSERT INTO "changes" VALUES(88,1.79913630848110866547e+09,'ADDED','event','default','queued','e677d7bd-00b2-4aea-af94-3f21d7f21c8f','{"count":1,"firstAt":"2027-01-05T08:05:08.481Z","for":"task/queued","kind":"task","lastAt":"2027-01-05T08:05:08.481Z","message":"root fork ship queued: fixed","name":"queued","payload":{"by":"root","reason":"fixed","run":"01d9f893-ef05-4339-82cf-62dd6745257a","verb":"fork ship queued"},"severity":"Normal","type":"AuditAppended"}');
CREATE TABLE commits (
	number INTEGER NOT NULL, 
	server TEXT NOT NULL, 
	notes TEXT NOT NULL, 
	CONSTRAINT pk_commits PRIMARY KEY (number)
);
CREATE TABLE credentials (
	hash TEXT NOT NULL, 
	purpose TEXT NOT NULL, 
	node TEXT NOT NULL, 
	pool TEXT, 
	labels TEXT NOT NULL, 
	created_at DOUBLE NOT NULL, 
	expires_at DOUBLE, 
	spent_at DOUBLE, 
	projects TEXT, 
	parent TEXT, 
	CONSTRAINT pk_credentials PRIMARY KEY (hash)
);
CREATE TABLE daily_costs (
	day BIGINT NOT NULL, 
	pool TEXT NOT NULL, 
	tier TEXT NOT NULL, 
	project TEXT NOT NULL, 
	cost DOUBLE NOT NULL, 
	CONSTRAINT pk_daily_costs PRIMARY KEY (day, pool, tier, project)
);
CREATE TABLE declarations (
	uid TEXT NOT NULL, 
	document TEXT NOT NULL, 
	CONSTRAINT pk_declarations PRIMARY KEY (uid), 
	CONSTRAINT fk_declarations_uid FOREIGN KEY(uid) REFERENCES resources (uid) ON DELETE CASCADE
);
CREATE TABLE definition_logs (
	uid TEXT NOT NULL, 
	number BIGINT NOT NULL, 
	at DOUBLE NOT NULL, 
	workflow TEXT NOT NULL, 
	role TEXT NOT NULL, 
	output TEXT NOT NULL, 
	repeats BIGINT NOT NULL, 
	CONSTRAINT pk_definition_logs PRIMARY KEY (uid, number), 
	CONSTRAINT fk_definition_logs_uid FOREIGN KEY(uid) REFERENCES resources (uid) ON DELETE CASCADE
);
INSERT INTO "definition_logs" VALUES('9e3d94e9-a659-4232-bc28-2c9b4a24a42f',1,1.79913629943303108216e+09,'ship','admin','Traceback (most recent call last):
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 242, in _executing
    yield attempt
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 161, in run
    attempt.finish(run_steps(_calling(call), self._ask))
                   ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 196, in run_steps
    step = _next(steps, None, error)
           ^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 221, in _next
    return steps.send(value) if error is None else steps.throw(error)
                                                   ^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 311, in _calling
    return (yield call)
            ^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 191, in run_steps
    value = ask(step) if isinstance(step, dict) else step()
                                                     ^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 22, in flaky
    return fail() if (HERE / "broken").exists() else VERSION
           ^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 18, in fail
    raise ValueError(f"broken in {VERSION}")
ValueError: broken in 0.7.0
',1);
INSERT INTO "definition_logs" VALUES('9e3d94e9-a659-4232-bc28-2c9b4a24a42f',2,1.79913629943566250805e+09,'ship','admin','Traceback (most recent call last):
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 345, in _execute
    result = workflow.run(ctx, run_input)
             ^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 88, in ship
    return [ctx.step("build", version), *globals()[params["case"]](ctx), ctx.step("announce", version)]
                                         ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 52, in forked
    return [ctx.step("test", flaky), ctx.checkpoint("approval")]
            ^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 100, in step
    return self.pending.start(_calling(partial(self._run, begin, call)), f"ctx.step for {name}")
           ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 148, in start
    return run_steps(steps, self._ask)
           ^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 196, in run_steps
    step = _next(steps, None, error)
           ^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 221, in _next
    return steps.send(value) if error is None else steps.throw(error)
                                                   ^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 311, in _calling
    return (yield call)
            ^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 191, in run_steps
    value = ask(step) if isinstance(step, dict) else step()
                                                     ^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 164, in run
    return _unwrap(attempt.outcome.value)
           ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 306, in _unwrap
    raise value
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 242, in _executing
    yield attempt
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 161, in run
    attempt.finish(run_steps(_calling(call), self._ask))
                   ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 196, in run_steps
    step = _next(steps, None, error)
           ^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 221, in _next
    return steps.send(value) if error is None else steps.throw(error)
                                                   ^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 311, in _calling
    return (yield call)
            ^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 191, in run_steps
    value = ask(step) if isinstance(step, dict) else step()
                                                     ^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 22, in flaky
    return fail() if (HERE / "broken").exists() else VERSION
           ^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 18, in fail
    raise ValueError(f"broken in {VERSION}")
ValueError: broken in 0.7.0
',1);
INSERT INTO "definition_logs" VALUES('e677d7bd-00b2-4aea-af94-3f21d7f21c8f',1,1.7991362994683732986e+09,'ship','admin','Traceback (most recent call last):
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 242, in _executing
    yield attempt
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 161, in run
    attempt.finish(run_steps(_calling(call), self._ask))
                   ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 196, in run_steps
    step = _next(steps, None, error)
           ^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 221, in _next
    return steps.send(value) if error is None else steps.throw(error)
                                                   ^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 311, in _calling
    return (yield call)
            ^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 191, in run_steps
    value = ask(step) if isinstance(step, dict) else step()
                                                     ^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 22, in flaky
    return fail() if (HERE / "broken").exists() else VERSION
           ^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 18, in fail
    raise ValueError(f"broken in {VERSION}")
ValueError: broken in 0.7.0
',1);
INSERT INTO "definition_logs" VALUES('e677d7bd-00b2-4aea-af94-3f21d7f21c8f',2,1.79913629947466492653e+09,'ship','admin','Traceback (most recent call last):
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 345, in _execute
    result = workflow.run(ctx, run_input)
             ^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 88, in ship
    return [ctx.step("build", version), *globals()[params["case"]](ctx), ctx.step("announce", version)]
                                         ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 48, in failed
    return [ctx.step("test", flaky)]
            ^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 100, in step
    return self.pending.start(_calling(partial(self._run, begin, call)), f"ctx.step for {name}")
           ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 148, in start
    return run_steps(steps, self._ask)
           ^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 196, in run_steps
    step = _next(steps, None, error)
           ^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 221, in _next
    return steps.send(value) if error is None else steps.throw(error)
                                                   ^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 311, in _calling
    return (yield call)
            ^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 191, in run_steps
    value = ask(step) if isinstance(step, dict) else step()
                                                     ^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 164, in run
    return _unwrap(attempt.outcome.value)
           ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 306, in _unwrap
    raise value
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 242, in _executing
    yield attempt
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 161, in run
    attempt.finish(run_steps(_calling(call), self._ask))
                   ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 196, in run_steps
    step = _next(steps, None, error)
           ^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 221, in _next
    return steps.send(value) if error is None else steps.throw(error)
                                                   ^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 311, in _calling
    return (yield call)
            ^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 191, in run_steps
    value = ask(step) if isinstance(step, dict) else step()
                                                     ^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 22, in flaky
    return fail() if (HERE / "broken").exists() else VERSION
           ^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 18, in fail
    raise ValueError(f"broken in {VERSION}")
ValueError: broken in 0.7.0
',1);
INSERT INTO "definition_logs" VALUES('aefa47be-a578-4976-8806-c2b0478ab24d',1,1.79913629949050450328e+09,'ship','admin','Traceback (most recent call last):
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 242, in _executing
    yield attempt
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 161, in run
    attempt.finish(run_steps(_calling(call), self._ask))
                   ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 196, in run_steps
    step = _next(steps, None, error)
           ^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 221, in _next
    return steps.send(value) if error is None else steps.throw(error)
                                                   ^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 311, in _calling
    return (yield call)
            ^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 191, in run_steps
    value = ask(step) if isinstance(step, dict) else step()
                                                     ^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 22, in flaky
    return fail() if (HERE / "broken").exists() else VERSION
           ^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 18, in fail
    raise ValueError(f"broken in {VERSION}")
ValueError: broken in 0.7.0
',1);
INSERT INTO "definition_logs" VALUES('aefa47be-a578-4976-8806-c2b0478ab24d',2,1.79913629949446892742e+09,'ship','admin','Traceback (most recent call last):
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 345, in _execute
    result = workflow.run(ctx, run_input)
             ^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 88, in ship
    return [ctx.step("build", version), *globals()[params["case"]](ctx), ctx.step("announce", version)]
                                         ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 48, in failed
    return [ctx.step("test", flaky)]
            ^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 100, in step
    return self.pending.start(_calling(partial(self._run, begin, call)), f"ctx.step for {name}")
           ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 148, in start
    return run_steps(steps, self._ask)
           ^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 196, in run_steps
    step = _next(steps, None, error)
           ^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 221, in _next
    return steps.send(value) if error is None else steps.throw(error)
                                                   ^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 311, in _calling
    return (yield call)
            ^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 191, in run_steps
    value = ask(step) if isinstance(step, dict) else step()
                                                     ^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 164, in run
    return _unwrap(attempt.outcome.value)
           ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 306, in _unwrap
    raise value
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 242, in _executing
    yield attempt
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 161, in run
    attempt.finish(run_steps(_calling(call), self._ask))
                   ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 196, in run_steps
    step = _next(steps, None, error)
           ^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 221, in _next
    return steps.send(value) if error is None else steps.throw(error)
                                                   ^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 311, in _calling
    return (yield call)
            ^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 191, in run_steps
    value = ask(step) if isinstance(step, dict) else step()
                                                     ^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 22, in flaky
    return fail() if (HERE / "broken").exists() else VERSION
           ^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 18, in fail
    raise ValueError(f"broken in {VERSION}")
ValueError: broken in 0.7.0
',1);
INSERT INTO "definition_logs" VALUES('1b57e4de-92a1-4fe0-a326-a6856306ffb7',1,1.79913629950341415406e+09,'ship','admin','Traceback (most recent call last):
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 242, in _executing
    yield attempt
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 161, in run
    attempt.finish(run_steps(_calling(call), self._ask))
                   ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 196, in run_steps
    step = _next(steps, None, error)
           ^^^^^^^^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 221, in _next
    return steps.send(value) if error is None else steps.throw(error)
                                                   ^^^^^^^^^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/workflows.py", line 311, in _calling
    return (yield call)
            ^^^^^^^^^^
  File "/srv/rmctl/release/rmctl/controllers/definitions/sdk/effects.py", line 191, in run_steps
    value = ask(step) if isinstance(step, dict) else step()
                                                     ^^^^^^
  File "/srv/rmctl/project/.rm/workflows/ship.workflow.py", line 18, in fail
    raise ValueError(f"broken in {VERSION}")
ValueError: broken in 0.7.0
',1);
CREATE TABLE deleted_resources (
	kind TEXT NOT NULL, 
	project TEXT NOT NULL, 
	name TEXT NOT NULL, 
	uid TEXT NOT NULL, 
	generation INTEGER NOT NULL, 
	labels TEXT NOT NULL, 
	annotations TEXT NOT NULL, 
	at DOUBLE NOT NULL, 
	CONSTRAINT pk_deleted_resources PRIMARY KEY (kind, project, name)
);
CREATE TABLE device_bookings (
	node TEXT NOT NULL, 
	device TEXT NOT NULL, 
	allocation TEXT NOT NULL, 
	units INTEGER NOT NULL, 
	starts_at DOUBLE NOT NULL, 
	ends_at DOUBLE, 
	CONSTRAINT pk_device_bookings PRIMARY KEY (node, device, allocation)
);
CREATE TABLE devices (
	node TEXT NOT NULL, 
	id TEXT NOT NULL, 
	class TEXT NOT NULL, 
	attributes TEXT NOT NULL, 
	healthy INTEGER NOT NULL, 
	bookable INTEGER NOT NULL, 
	position INTEGER DEFAULT '0' NOT NULL, 
	numa INTEGER, 
	parent TEXT, 
	links TEXT DEFAULT '{}' NOT NULL, 
	CONSTRAINT pk_devices PRIMARY KEY (node, id)
);
CREATE TABLE effects (
	uid TEXT NOT NULL, 
	"key" TEXT NOT NULL, 
	owner_kind TEXT NOT NULL, 
	owner_project TEXT NOT NULL, 
	owner_name TEXT NOT NULL, 
	kind TEXT NOT NULL, 
	provider TEXT NOT NULL, 
	target TEXT NOT NULL, 
	generation INTEGER NOT NULL, 
	fingerprint TEXT NOT NULL, 
	request TEXT NOT NULL, 
	state TEXT NOT NULL, 
	attempts INTEGER NOT NULL, 
	external_ref TEXT, 
	code TEXT, 
	error TEXT, 
	created_at DOUBLE NOT NULL, 
	started_at DOUBLE, 
	completed_at DOUBLE, 
	available_at DOUBLE NOT NULL, 
	cancelled INTEGER NOT NULL, 
	lease_generation BIGINT NOT NULL, 
	token_hash TEXT, 
	expires_at DOUBLE, 
	server TEXT, 
	CONSTRAINT pk_effects PRIMARY KEY (uid, "key")
);
CREATE TABLE events (
	id INTEGER NOT NULL, 
	uid TEXT NOT NULL, 
	kind TEXT NOT NULL, 
	project TEXT NOT NULL, 
	name TEXT NOT NULL, 
	type TEXT NOT NULL, 
	severity TEXT NOT NULL, 
	message TEXT NOT NULL, 
	payload TEXT NOT NULL, 
	count INTEGER NOT NULL, 
	first_at DOUBLE NOT NULL, 
	last_at DOUBLE NOT NULL, 
	revision BIGINT NOT NULL, 
	CONSTRAINT pk_events PRIMARY KEY (id)
);
INSERT INTO "events" VALUES(1,'75954ca1-67ee-45f1-89dc-203b9694f6f4','pool','','default','ResourceCreated','Normal','created','{}',1,1.79913629775266432756e+09,1.79913629775266432756e+09,2);
INSERT INTO "events" VALUES(2,'1b57e4de-92a1-4fe0-a326-a6856306ffb7','task','default','waiting','ResourceCreated','Normal','created','{}',1,1.79913629819360661502e+09,1.79913629819360661502e+09,5);
INSERT INTO "events" VALUES(3,'1b57e4de-92a1-4fe0-a326-a6856306ffb7','task','default','waiting','AuditAppended','Normal','root created generation 1','{"by":"root","reason":"","verb":"created generation 1"}',1,1.79913629819360661502e+09,1.79913629819360661502e+09,6);
INSERT INTO "events" VALUES(4,'b129c66b-dd19-4ca5-89cd-fe7ff916fd3a','task','default','succeeded','ResourceCreated','Normal','created','{}',1,1.79913629819360661502e+09,1.79913629819360661502e+09,8);
INSERT INTO "events" VALUES(5,'b129c66b-dd19-4ca5-89cd-fe7ff916fd3a','task','default','succeeded','AuditAppended','Normal','root created generation 1','{"by":"root","reason":"","verb":"created generation 1"}',1,1.79913629819360661502e+09,1.79913629819360661502e+09,9);
INSERT INTO "events" VALUES(6,'aefa47be-a578-4976-8806-c2b0478ab24d','task','default','failed','ResourceCreated','Normal','created','{}',1,1.79913629819360661502e+09,1.79913629819360661502e+09,11);
INSERT INTO "events" VALUES(7,'aefa47be-a578-4976-8806-c2b0478ab24d','task','default','failed','AuditAppended','Normal','root created generation 1','{"by":"root","reason":"","verb":"created generation 1"}',1,1.79913629819360661502e+09,1.79913629819360661502e+09,12);
INSERT INTO "events" VALUES(8,'9e3d94e9-a659-4232-bc28-2c9b4a24a42f','task','default','forked','ResourceCreated','Normal','created','{}',1,1.79913629819360661502e+09,1.79913629819360661502e+09,14);
INSERT INTO "events" VALUES(9,'9e3d94e9-a659-4232-bc28-2c9b4a24a42f','task','default','forked','AuditAppended','Normal','root created generation 1','{"by":"root","reason":"","verb":"created generation 1"}',1,1.79913629819360661502e+09,1.79913629819360661502e+09,15);
INSERT INTO "events" VALUES(10,'e677d7bd-00b2-4aea-af94-3f21d7f21c8f','task','default','queued','ResourceCreated','Normal','created','{}',1,1.79913629819360661502e+09,1.79913629819360661502e+09,17);
INSERT INTO "events" VALUES(11,'e677d7bd-00b2-4aea-af94-3f21d7f21c8f','task','default','queued','AuditAppended','Normal','root created generation 1','{"by":"root","reason":"","verb":"created generation 1"}',1,1.79913629819360661502e+09,1.79913629819360661502e+09,18);
INSERT INTO "events" VALUES(12,'d5a7836c-e42e-42b8-89e1-150231eed210','task','default','retried','ResourceCreated','Normal','created','{}',1,1.79913629819360661502e+09,1.79913629819360661502e+09,20);
INSERT INTO "events" VALUES(13,'d5a7836c-e42e-42b8-89e1-150231eed210','task','default','retried','AuditAppended','Normal','root created generation 1','{"by":"root","reason":"","verb":"created generation 1"}',1,1.79913629819360661502e+09,1.79913629819360661502e+09,21);
INSERT INTO "events" VALUES(14,'82aa3058-709f-4947-a602-e8282cc7366f','task','default','nested','ResourceCreated','Normal','created','{}',1,1.79913629819360661502e+09,1.79913629819360661502e+09,23);
INSERT INTO "events" VALUES(15,'82aa3058-709f-4947-a602-e8282cc7366f','task','default','nested','AuditAppended','Normal','root created generation 1','{"by":"root","reason":"","verb":"created generation 1"}',1,1.79913629819360661502e+09,1.79913629819360661502e+09,24);
INSERT INTO "events" VALUES(16,'36f59b4f-622f-43a4-8ecc-506c5abc1e64','task','default','job','ResourceCreated','Normal','created','{}',1,1.79913629819360661502e+09,1.79913629819360661502e+09,26);
INSERT INTO "events" VALUES(17,'36f59b4f-622f-43a4-8ecc-506c5abc1e64','task','default','job','AuditAppended','Normal','root created generation 1','{"by":"root","reason":"","verb":"created generation 1"}',1,1.79913629819360661502e+09,1.79913629819360661502e+09,27);
INSERT INTO "events" VALUES(18,'b129c66b-dd19-4ca5-89cd-fe7ff916fd3a','task','default','succeeded','WorkflowRequested','Normal','ship succeeded: attempt 1, run 7221ddfd-fecc-467c-a868-b93ca44c9a2a','{}',1,1.79913629820254778865e+09,1.79913629820254778865e+09,28);
INSERT INTO "events" VALUES(19,'9e3d94e9-a659-4232-bc28-2c9b4a24a42f','task','default','forked','WorkflowRequested','Normal','ship forked: attempt 1, run 60007129-28e6-46fa-b5e2-e48cf44b24ff','{}',1,1.79913629825373697287e+09,1.79913629825373697287e+09,30);
INSERT INTO "events" VALUES(20,'e677d7bd-00b2-4aea-af94-3f21d7f21c8f','task','default','queued','WorkflowRequested','Normal','ship queued: attempt 1, run 1fbb0d3b-e0d2-448c-929b-fd59c7d414d5','{}',1,1.7991362982585802078e+09,1.7991362982585802078e+09,31);
INSERT INTO "events" VALUES(21,'d5a7836c-e42e-42b8-89e1-150231eed210','task','default','retried','WorkflowRequested','Normal','ship retried: attempt 1, run 8fe789e2-b73f-4547-ad41-db5119044bdf','{}',1,1.7991362982611641884e+09,1.7991362982611641884e+09,32);
INSERT INTO "events" VALUES(22,'82aa3058-709f-4947-a602-e8282cc7366f','task','default','nested','WorkflowRequested','Normal','ship nested: attempt 1, run b87df001-e3b6-4336-b403-0fcf2f85c90e','{}',1,1.79913629827069807051e+09,1.79913629827069807051e+09,36);
INSERT INTO "events" VALUES(23,'36f59b4f-622f-43a4-8ecc-506c5abc1e64','task','default','job','WorkflowRequested','Normal','ship job: attempt 1, run 4545800c-e713-4f39-ac11-442a6d2e928e','{}',1,1.79913629827425074572e+09,1.79913629827425074572e+09,37);
INSERT INTO "events" VALUES(24,'1b57e4de-92a1-4fe0-a326-a6856306ffb7','task','default','waiting','WorkflowRequested','Normal','ship waiting: attempt 1, run 49289c1c-76f9-4165-a85f-73a2932f0c70','{}',1,1.79913629850964951507e+09,1.79913629850964951507e+09,40);
INSERT INTO "events" VALUES(25,'aefa47be-a578-4976-8806-c2b0478ab24d','task','default','failed','WorkflowRequested','Normal','ship failed: attempt 1, run d7150e04-f0bc-40ff-a5b2-7f520244d762','{}',1,1.79913629852053737635e+09,1.79913629852053737635e+09,42);
INSERT INTO "events" VALUES(26,'b129c66b-dd19-4ca5-89cd-fe7ff916fd3a','task','default','succeeded','WorkflowStateChanged','Normal','ship succeeded: succeeded','{}',1,1.7991362993894197941e+09,1.7991362993894197941e+09,44);
INSERT INTO "events" VALUES(27,'9e3d94e9-a659-4232-bc28-2c9b4a24a42f','task','default','forked','WorkflowStateChanged','Warning','ship forked: failed, ValueError: broken in 0.7.0 (ship.workflow.py:18)','{}',1,1.7991362994367487431e+09,1.7991362994367487431e+09,46);
INSERT INTO "events" VALUES(28,'d5a7836c-e42e-42b8-89e1-150231eed210','task','default','retried','WorkflowStateChanged','Warning','ship retried: waiting, first','{}',1,1.79913629944515514368e+09,1.79913629944515514368e+09,48);
INSERT INTO "events" VALUES(29,'82aa3058-709f-4947-a602-e8282cc7366f','task','default','nested','WorkflowStateChanged','Warning','ship nested: waiting, approval','{}',1,1.79913629945396137234e+09,1.79913629945396137234e+09,50);
INSERT INTO "events" VALUES(30,'e677d7bd-00b2-4aea-af94-3f21d7f21c8f','task','default','queued','WorkflowStateChanged','Warning','ship queued: failed, ValueError: broken in 0.7.0 (ship.workflow.py:18)','{}',1,1.79913629947721362117e+09,1.79913629947721362117e+09,52);
INSERT INTO "events" VALUES(31,'36f59b4f-622f-43a4-8ecc-506c5abc1e64','task','default','job','WorkflowStateChanged','Warning','ship job: waiting, approval','{}',1,1.79913629947959542278e+09,1.79913629947959542278e+09,53);
INSERT INTO "events" VALUES(32,'aefa47be-a578-4976-8806-c2b0478ab24d','task','default','failed','WorkflowStateChanged','Warning','ship failed: failed, ValueError: broken in 0.7.0 (ship.workflow.py:18)','{}',1,1799136299.49506,1799136299.49506,56);
INSERT INTO "events" VALUES(33,'1b57e4de-92a1-4fe0-a326-a6856306ffb7','task','default','waiting','WorkflowReplayDiffers','Warning','ship waiting: a replay of step "token" will lack a secret, which is masked in storage: return plain data from the step','{}',1,1.79913629950671887392e+09,1.79913629950671887392e+09,58);
INSERT INTO "events" VALUES(34,'1b57e4de-92a1-4fe0-a326-a6856306ffb7','task','default','waiting','WorkflowStateChanged','Warning','ship waiting: waiting, approval','{}',1,1.79913629951522660251e+09,1.79913629951522660251e+09,59);
INSERT INTO "events" VALUES(35,'9e3d94e9-a659-4232-bc28-2c9b4a24a42f','task','default','forked','WorkflowRequested','Normal','ship forked: attempt 2, run 5cf54eef-97ed-4741-95e5-5761853d99be','{}',1,1.79913630053657221793e+09,1.79913630053657221793e+09,61);
INSERT INTO "events" VALUES(36,'9e3d94e9-a659-4232-bc28-2c9b4a24a42f','task','default','forked','AuditAppended','Normal','root fork ship forked: fixed','{"by":"root","reason":"fixed","run":"5cf54eef-97ed-4741-95e5-5761853d99be","verb":"fork ship forked"}',1,1.79913630053657221793e+09,1.79913630053657221793e+09,62);
INSERT INTO "events" VALUES(37,'9e3d94e9-a659-4232-bc28-2c9b4a24a42f','task','default','forked','WorkflowStateChanged','Warning','ship forked: waiting, approval','{}',1,1.79913630074469065665e+09,1.79913630074469065665e+09,63);
INSERT INTO "events" VALUES(38,'d5a7836c-e42e-42b8-89e1-150231eed210','task','default','retried','WorkflowStateChanged','Normal','ship retried: pending','{}',1,1.79913630126047086716e+09,1.79913630126047086716e+09,65);
INSERT INTO "events" VALUES(39,'d5a7836c-e42e-42b8-89e1-150231eed210','task','default','retried','AuditAppended','Normal','root resume ship retried: approved','{"by":"root","reason":"approved","run":"8fe789e2-b73f-4547-ad41-db5119044bdf","verb":"resume ship retried"}',1,1.79913630126047086716e+09,1.79913630126047086716e+09,66);
INSERT INTO "events" VALUES(40,'d5a7836c-e42e-42b8-89e1-150231eed210','task','default','retried','WorkflowStateChanged','Warning','ship retried: interrupted, /srv/rmctl/project/.rm/workflows/ship.workflow.py: line 1: NameError: name ''Python'' is not defined','{}',2,1.7991363015661659241e+09,1.79913630176301026341e+09,71);
INSERT INTO "events" VALUES(41,'d5a7836c-e42e-42b8-89e1-150231eed210','task','default','retried','WorkflowRequested','Normal','ship retried: attempt 2, run 73cb712a-73fa-4c61-b67b-b9f35c6eda71','{}',1,1.79913630157144880297e+09,1.79913630157144880297e+09,69);
INSERT INTO "events" VALUES(42,'d5a7836c-e42e-42b8-89e1-150231eed210','task','default','retried','WorkflowRequested','Normal','ship retried: attempt 3, run 8c771dfb-b7fd-4390-a2a8-77ad7aa597da','{}',1,1.79913630677106165887e+09,1.79913630677106165887e+09,72);
INSERT INTO "events" VALUES(43,'d5a7836c-e42e-42b8-89e1-150231eed210','task','default','retried','WorkflowStateChanged','Warning','ship retried: waiting, approval','{}',1,1.79913630719361329083e+09,1.79913630719361329083e+09,74);
INSERT INTO "events" VALUES(44,'640405a2-8aaf-4dbc-9509-6aec54475f4e','task','default','killed','ResourceCreated','Normal','created','{}',1,1.79913630783669567115e+09,1.79913630783669567115e+09,77);
INSERT INTO "events" VALUES(45,'640405a2-8aaf-4dbc-9509-6aec54475f4e','task','default','killed','AuditAppended','Normal','root created generation 1','{"by":"root","reason":"","verb":"created generation 1"}',1,1.79913630783669567115e+09,1.79913630783669567115e+09,78);
INSERT INTO "events" VALUES(46,'b3a9fc74-d089-4e84-943a-1853455b9d1e','task','default','uncertain','ResourceCreated','Normal','created','{}',1,1.79913630783669567115e+09,1.79913630783669567115e+09,80);
INSERT INTO "events" VALUES(47,'b3a9fc74-d089-4e84-943a-1853455b9d1e','task','default','uncertain','AuditAppended','Normal','root created generation 1','{"by":"root","reason":"","verb":"created generation 1"}',1,1.79913630783669567115e+09,1.79913630783669567115e+09,81);
INSERT INTO "events" VALUES(48,'640405a2-8aaf-4dbc-9509-6aec54475f4e','task','default','killed','WorkflowRequested','Normal','ship killed: attempt 1, run 7fb9b73e-4107-4202-92f8-a97ffba580d7','{}',1,1.79913630784234595304e+09,1.79913630784234595304e+09,82);
INSERT INTO "events" VALUES(49,'b3a9fc74-d089-4e84-943a-1853455b9d1e','task','default','uncertain','WorkflowRequested','Normal','ship uncertain: attempt 1, run aa6eab5a-ee4c-45df-90a9-131d082321b3','{}',1,1.79913630784869527819e+09,1.79913630784869527819e+09,83);
INSERT INTO "events" VALUES(50,'server','server','','server','AuditAppended','Normal','root paused all effects: upgrade','{"by":"root","reason":"upgrade","verb":"paused all effects"}',1,1.79913630842252683641e+09,1.79913630842252683641e+09,86);
INSERT INTO "events" VALUES(51,'e677d7bd-00b2-4aea-af94-3f21d7f21c8f','task','default','queued','WorkflowRequested','Normal','ship queued: attempt 2, run 01d9f893-ef05-4339-82cf-62dd6745257a','{}',1,1.79913630848110866547e+09,1.79913630848110866547e+09,87);
INSERT INTO "events" VALUES(52,'e677d7bd-00b2-4aea-af94-3f21d7f21c8f','task','default','queued','AuditAppended','Normal','root fork ship queued: fixed','{"by":"root","reason":"fixed","run":"01d9f893-ef05-4339-82cf-62dd6745257a","verb":"fork ship queued"}',1,1.79913630848110866547e+09,1.79913630848110866547e+09,88);
CREATE TABLE generations (
	uid TEXT NOT NULL, 
	generation INTEGER NOT NULL, 
	spec TEXT NOT NULL, 
	applied TEXT NOT NULL, 
	written_by TEXT NOT NULL, 
	at DOUBLE, 
	repeats INTEGER, 
	ready_at DOUBLE, 
	problem TEXT DEFAULT '' NOT NULL, 
	undone_by TEXT, 
	undone_at DOUBLE, 
	guard TEXT, 
	images TEXT, 
	reason TEXT, 
	release_digest TEXT, 
	CONSTRAINT pk_generations PRIMARY KEY (uid, generation)
);
INSERT INTO "generations" VALUES('1b57e4de-92a1-4fe0-a326-a6856306ffb7',1,'{}','{}','root',1.79913629819360661502e+09,NULL,NULL,'',NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "generations" VALUES('b129c66b-dd19-4ca5-89cd-fe7ff916fd3a',1,'{}','{}','root',1.79913629819360661502e+09,NULL,NULL,'',NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "generations" VALUES('aefa47be-a578-4976-8806-c2b0478ab24d',1,'{}','{}','root',1.79913629819360661502e+09,NULL,NULL,'',NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "generations" VALUES('9e3d94e9-a659-4232-bc28-2c9b4a24a42f',1,'{}','{}','root',1.79913629819360661502e+09,NULL,NULL,'',NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "generations" VALUES('e677d7bd-00b2-4aea-af94-3f21d7f21c8f',1,'{}','{}','root',1.79913629819360661502e+09,NULL,NULL,'',NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "generations" VALUES('d5a7836c-e42e-42b8-89e1-150231eed210',1,'{}','{}','root',1.79913629819360661502e+09,NULL,NULL,'',NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "generations" VALUES('82aa3058-709f-4947-a602-e8282cc7366f',1,'{}','{}','root',1.79913629819360661502e+09,NULL,NULL,'',NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "generations" VALUES('36f59b4f-622f-43a4-8ecc-506c5abc1e64',1,'{}','{}','root',1.79913629819360661502e+09,NULL,NULL,'',NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "generations" VALUES('640405a2-8aaf-4dbc-9509-6aec54475f4e',1,'{}','{}','root',1.79913630783669567115e+09,NULL,NULL,'',NULL,NULL,NULL,NULL,NULL,NULL);
INSERT INTO "generations" VALUES('b3a9fc74-d089-4e84-943a-1853455b9d1e',1,'{}','{}','root',1.79913630783669567115e+09,NULL,NULL,'',NULL,NULL,NULL,NULL,NULL,NULL);
CREATE TABLE instances (
	uid TEXT NOT NULL, 
	id TEXT NOT NULL, 
	job TEXT NOT NULL, 
	"key" TEXT NOT NULL, 
	node TEXT NOT NULL, 
	attempt INTEGER NOT NULL, 
	state TEXT NOT NULL, 
	pid INTEGER, 
	ports TEXT NOT NULL, 
	code INTEGER, 
	signal INTEGER, 
	reason TEXT NOT NULL, 
	started_at DOUBLE, 
	ready_at DOUBLE, 
	at DOUBLE NOT NULL, 
	ran_seconds DOUBLE NOT NULL, 
	ready INTEGER NOT NULL, 
	not_ready_detail TEXT NOT NULL, 
	handover TEXT, 
	image_digest TEXT, 
	cause TEXT, 
	cpus TEXT, 
	unpinned_reason TEXT, 
	image_volumes TEXT, 
	CONSTRAINT pk_instances PRIMARY KEY (uid, id)
);
CREATE TABLE job_consumption (
	uid TEXT NOT NULL, 
	cpu_seconds DOUBLE NOT NULL, 
	peak_memory_bytes BIGINT NOT NULL, 
	CONSTRAINT pk_job_consumption PRIMARY KEY (uid), 
	CONSTRAINT fk_job_consumption_uid FOREIGN KEY(uid) REFERENCES resources (uid) ON DELETE CASCADE
);
CREATE TABLE labels (
	uid TEXT NOT NULL, 
	"key" TEXT NOT NULL, 
	value TEXT NOT NULL, 
	kind TEXT NOT NULL, 
	CONSTRAINT pk_labels PRIMARY KEY (uid, "key"), 
	CONSTRAINT fk_labels_uid FOREIGN KEY(uid) REFERENCES resources (uid) ON DELETE CASCADE
);
CREATE TABLE log_tails (
	uid TEXT NOT NULL, 
	instance TEXT NOT NULL, 
	attempt INTEGER NOT NULL, 
	text BLOB NOT NULL, 
	truncated INTEGER NOT NULL, 
	at DOUBLE NOT NULL, 
	CONSTRAINT pk_log_tails PRIMARY KEY (uid, instance)
);
CREATE TABLE machines (
	node TEXT NOT NULL, 
	pool TEXT NOT NULL, 
	tier TEXT NOT NULL, 
	price DOUBLE, 
	ordered_at DOUBLE NOT NULL, 
	CONSTRAINT pk_machines PRIMARY KEY (node)
);
CREATE TABLE meta (
	name TEXT NOT NULL, 
	value TEXT NOT NULL, 
	CONSTRAINT pk_meta PRIMARY KEY (name)
);
INSERT INTO "meta" VALUES('store','7d885867-335f-4f54-9e28-7e47005a6d7f');
INSERT INTO "meta" VALUES('built-in-kinds','["address","alert","bundle","drain","edge","interruption","job","migration","node","node-service","pool","reservation","route","schedule","spare-pool","template","volume","webhook"]');
INSERT INTO "meta" VALUES('volumes-created','true');
INSERT INTO "meta" VALUES('experiments','[]');
INSERT INTO "meta" VALUES('specIndex','2');
INSERT INTO "meta" VALUES('cluster/clock','1799136297.7567878');
INSERT INTO "meta" VALUES('dropped-fields/b129c66b-dd19-4ca5-89cd-fe7ff916fd3a','[[],[],[]]');
INSERT INTO "meta" VALUES('dropped-fields/9e3d94e9-a659-4232-bc28-2c9b4a24a42f','[[],[],[]]');
INSERT INTO "meta" VALUES('dropped-fields/e677d7bd-00b2-4aea-af94-3f21d7f21c8f','[[],[],[]]');
INSERT INTO "meta" VALUES('dropped-fields/d5a7836c-e42e-42b8-89e1-150231eed210','[[],[],[]]');
INSERT INTO "meta" VALUES('dropped-fields/82aa3058-709f-4947-a602-e8282cc7366f','[[],[],[]]');
INSERT INTO "meta" VALUES('dropped-fields/36f59b4f-622f-43a4-8ecc-506c5abc1e64','[[],[],[]]');
INSERT INTO "meta" VALUES('dropped-fields/1b57e4de-92a1-4fe0-a326-a6856306ffb7','[[],[],[]]');
INSERT INTO "meta" VALUES('dropped-fields/aefa47be-a578-4976-8806-c2b0478ab24d','[[],[],[]]');
INSERT INTO "meta" VALUES('dropped-fields/640405a2-8aaf-4dbc-9509-6aec54475f4e','[[],[],[]]');
INSERT INTO "meta" VALUES('dropped-fields/b3a9fc74-d089-4e84-943a-1853455b9d1e','[[],[],[]]');
INSERT INTO "meta" VALUES('hold','{"by":"root","reason":"upgrade","since":1799136308.4225268}');
CREATE TABLE move_slots (
	uid TEXT NOT NULL, 
	project TEXT NOT NULL, 
	name TEXT NOT NULL, 
	bundle TEXT NOT NULL, 
	role TEXT NOT NULL, 
	pool TEXT NOT NULL, 
	exempt INTEGER NOT NULL, 
	taken INTEGER NOT NULL, 
	since DOUBLE NOT NULL, 
	CONSTRAINT pk_move_slots PRIMARY KEY (uid)
);
CREATE TABLE node_blocks (
	node TEXT NOT NULL, 
	reason TEXT NOT NULL, 
	cause TEXT NOT NULL, 
	since DOUBLE NOT NULL, 
	CONSTRAINT pk_node_blocks PRIMARY KEY (node, reason, cause)
);
CREATE TABLE node_facts (
	node TEXT NOT NULL, 
	boot_id TEXT NOT NULL, 
	inventory TEXT NOT NULL, 
	last_heartbeat DOUBLE NOT NULL, 
	report_seq BIGINT NOT NULL, 
	connected INTEGER NOT NULL, 
	CONSTRAINT pk_node_facts PRIMARY KEY (node)
);
CREATE TABLE node_samples (
	node TEXT NOT NULL, 
	at DOUBLE NOT NULL, 
	samples BLOB NOT NULL, 
	CONSTRAINT pk_node_samples PRIMARY KEY (node)
);
CREATE TABLE node_scalars (
	node TEXT NOT NULL, 
	resource TEXT NOT NULL, 
	total BIGINT NOT NULL, 
	capacity BIGINT NOT NULL, 
	allocated BIGINT NOT NULL, 
	CONSTRAINT pk_node_scalars PRIMARY KEY (node, resource)
);
CREATE TABLE placement_log (
	id INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, 
	kind TEXT NOT NULL, 
	name TEXT NOT NULL, 
	revision BIGINT NOT NULL, 
	document TEXT NOT NULL, 
	at DOUBLE
);
CREATE TABLE pool_rollup (
	pool TEXT NOT NULL, 
	resource TEXT NOT NULL, 
	capacity BIGINT NOT NULL, 
	allocated BIGINT NOT NULL, 
	CONSTRAINT pk_pool_rollup PRIMARY KEY (pool, resource)
);
CREATE TABLE pool_usage (
	at BIGINT NOT NULL, 
	pool TEXT NOT NULL, 
	capacity_milli BIGINT NOT NULL, 
	claimed_milli BIGINT NOT NULL, 
	CONSTRAINT pk_pool_usage PRIMARY KEY (at, pool)
);
CREATE TABLE port_claims (
	node TEXT NOT NULL, 
	port TEXT NOT NULL, 
	allocation TEXT NOT NULL, 
	CONSTRAINT pk_port_claims PRIMARY KEY (node, port)
);
CREATE TABLE project_usage (
	day BIGINT NOT NULL, 
	pool TEXT NOT NULL, 
	project TEXT NOT NULL, 
	gpu_seconds DOUBLE NOT NULL, 
	vcpu_seconds DOUBLE NOT NULL, 
	CONSTRAINT pk_project_usage PRIMARY KEY (day, pool, project)
);
CREATE TABLE queue (
	kind TEXT NOT NULL, 
	project TEXT NOT NULL, 
	name TEXT NOT NULL, 
	available_at DOUBLE NOT NULL, 
	enqueued_at DOUBLE NOT NULL, 
	wakes BIGINT NOT NULL, 
	errors INTEGER NOT NULL, 
	conflicts INTEGER NOT NULL, 
	lease_generation BIGINT NOT NULL, 
	claimed_wakes BIGINT, 
	token_hash TEXT, 
	expires_at DOUBLE, 
	last_run_at DOUBLE, 
	lane INTEGER DEFAULT '0' NOT NULL, 
	server TEXT, 
	sequence BIGINT DEFAULT '0' NOT NULL, 
	CONSTRAINT pk_queue PRIMARY KEY (kind, project, name)
);
CREATE TABLE resources (
	uid TEXT NOT NULL, 
	kind TEXT NOT NULL, 
	project TEXT NOT NULL, 
	name TEXT NOT NULL, 
	owner TEXT, 
	generation INTEGER NOT NULL, 
	resource_version BIGINT NOT NULL, 
	spec TEXT NOT NULL, 
	status TEXT NOT NULL, 
	labels TEXT NOT NULL, 
	annotations TEXT NOT NULL, 
	finalizers TEXT NOT NULL, 
	created_at DOUBLE NOT NULL, 
	deletion_timestamp DOUBLE, 
	checksum BIGINT NOT NULL, 
	CONSTRAINT pk_resources PRIMARY KEY (uid), 
	CONSTRAINT uq_resources_kind_project_name UNIQUE (kind, project, name)
);
INSERT INTO "resources" VALUES('75954ca1-67ee-45f1-89dc-203b9694f6f4','pool','','default',NULL,1,3,'{"tiers":[{"kind":"local-servers","name":"local","scaleOut":"fixed"}]}','{"avoidedZones":[],"claimedCapacity":0.0,"conditions":[{"lastTransitionTime":"2027-01-05T08:04:57.767Z","message":"has no nodes. Run `rmctl node join NAME --pool default` to get a join command","observedGeneration":1,"reason":"NoNodes","status":"False","type":"Ready"}],"liveSpares":0,"nodeCount":0,"observedGeneration":1,"reclaims":[],"recommendations":[],"spareTarget":0,"tiers":[{"backoff":[],"freeCapacity":0.0,"name":"local","nodes":0,"prospective":0,"unavailable":0}],"totalCapacity":0.0,"unavailableNodes":0,"usedCapacityFraction":0.0,"waitingJobs":0}','{}','{}','[]',1.79913629775266432756e+09,NULL,3188468933);
INSERT INTO "resources" VALUES('1b57e4de-92a1-4fe0-a326-a6856306ffb7','task','default','waiting',NULL,1,60,'{}','{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.515Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"waiting","runId":"49289c1c-76f9-4165-a85f-73a2932f0c70","state":"waiting"}}','{}','{}','[]',1.79913629819360661502e+09,NULL,1754180001);
INSERT INTO "resources" VALUES('b129c66b-dd19-4ca5-89cd-fe7ff916fd3a','task','default','succeeded',NULL,1,45,'{}','{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.216Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"succeeded","runId":"7221ddfd-fecc-467c-a868-b93ca44c9a2a","state":"succeeded"}}','{}','{}','[]',1.79913629819360661502e+09,NULL,3084933283);
INSERT INTO "resources" VALUES('aefa47be-a578-4976-8806-c2b0478ab24d','task','default','failed',NULL,1,57,'{}','{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.526Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"failed","runId":"d7150e04-f0bc-40ff-a5b2-7f520244d762","state":"failed"}}','{}','{}','[]',1.79913629819360661502e+09,NULL,1769454038);
INSERT INTO "resources" VALUES('9e3d94e9-a659-4232-bc28-2c9b4a24a42f','task','default','forked',NULL,1,64,'{}','{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.266Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":2,"requestId":"forked","runId":"5cf54eef-97ed-4741-95e5-5761853d99be","state":"waiting"}}','{}','{}','[]',1.79913629819360661502e+09,NULL,3659427021);
INSERT INTO "resources" VALUES('e677d7bd-00b2-4aea-af94-3f21d7f21c8f','task','default','queued',NULL,1,54,'{}','{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.267Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"queued","runId":"1fbb0d3b-e0d2-448c-929b-fd59c7d414d5","state":"failed"}}','{}','{}','[]',1.79913629819360661502e+09,NULL,2877859228);
INSERT INTO "resources" VALUES('d5a7836c-e42e-42b8-89e1-150231eed210','task','default','retried',NULL,1,75,'{}','{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.267Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":3,"requestId":"retried","runId":"8c771dfb-b7fd-4390-a2a8-77ad7aa597da","state":"waiting"}}','{}','{}','[]',1.79913629819360661502e+09,NULL,492817459);
INSERT INTO "resources" VALUES('82aa3058-709f-4947-a602-e8282cc7366f','task','default','nested',NULL,1,51,'{}','{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.276Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"nested","runId":"b87df001-e3b6-4336-b403-0fcf2f85c90e","state":"waiting"}}','{}','{}','[]',1.79913629819360661502e+09,NULL,1255940668);
INSERT INTO "resources" VALUES('36f59b4f-622f-43a4-8ecc-506c5abc1e64','task','default','job',NULL,1,55,'{}','{"conditions":[{"lastTransitionTime":"2027-01-05T08:04:58.276Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"job","runId":"4545800c-e713-4f39-ac11-442a6d2e928e","state":"waiting"}}','{}','{}','[]',1.79913629819360661502e+09,NULL,3984097995);
INSERT INTO "resources" VALUES('640405a2-8aaf-4dbc-9509-6aec54475f4e','task','default','killed',NULL,1,84,'{}','{"conditions":[{"lastTransitionTime":"2027-01-05T08:05:07.851Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"killed","runId":"7fb9b73e-4107-4202-92f8-a97ffba580d7","state":"pending"}}','{}','{}','[]',1.79913630783669567115e+09,NULL,286062610);
INSERT INTO "resources" VALUES('b3a9fc74-d089-4e84-943a-1853455b9d1e','task','default','uncertain',NULL,1,85,'{}','{"conditions":[{"lastTransitionTime":"2027-01-05T08:05:07.852Z","message":"the definition did not report this condition","observedGeneration":1,"reason":"NotReported","status":"Unknown","type":"Ready"}],"observedGeneration":1,"workflowRun":{"attempt":1,"requestId":"uncertain","runId":"aa6eab5a-ee4c-45df-90a9-131d082321b3","state":"pending"}}','{}','{}','[]',1.79913630783669567115e+09,NULL,935980056);
CREATE TABLE servers (
	id TEXT NOT NULL, 
	name TEXT NOT NULL, 
	address TEXT NOT NULL, 
	version TEXT NOT NULL, 
	started_at DOUBLE NOT NULL, 
	renewed_at DOUBLE NOT NULL, 
	position BIGINT NOT NULL, 
	lost_at DOUBLE, 
	CONSTRAINT pk_servers PRIMARY KEY (id)
);
CREATE TABLE sold_out (
	pool TEXT NOT NULL, 
	tier TEXT NOT NULL, 
	instance_type TEXT NOT NULL, 
	place TEXT NOT NULL, 
	until DOUBLE NOT NULL, 
	reason TEXT NOT NULL, 
	code TEXT, 
	wasted_seconds DOUBLE, 
	CONSTRAINT pk_sold_out PRIMARY KEY (pool, tier, instance_type, place)
);
CREATE TABLE streams (
	node TEXT NOT NULL, 
	server TEXT, 
	uptime DOUBLE NOT NULL, 
	CONSTRAINT pk_streams PRIMARY KEY (node)
);
CREATE TABLE subscriptions (
	kind TEXT NOT NULL, 
	project TEXT NOT NULL, 
	name TEXT NOT NULL, 
	selector TEXT NOT NULL, 
	uid TEXT NOT NULL, 
	CONSTRAINT pk_subscriptions PRIMARY KEY (kind, project, name, selector, uid), 
	CONSTRAINT fk_subscriptions_uid FOREIGN KEY(uid) REFERENCES resources (uid) ON DELETE CASCADE
);
CREATE TABLE task_counts (
	uid TEXT NOT NULL, 
	issued INTEGER NOT NULL, 
	running INTEGER NOT NULL, 
	completed INTEGER NOT NULL, 
	failed INTEGER NOT NULL, 
	last_slot INTEGER NOT NULL, 
	CONSTRAINT pk_task_counts PRIMARY KEY (uid)
);
CREATE TABLE task_slots (
	uid TEXT NOT NULL, 
	number INTEGER NOT NULL, 
	generation INTEGER NOT NULL, 
	node TEXT NOT NULL, 
	state TEXT NOT NULL, 
	version TEXT NOT NULL, 
	fenced INTEGER NOT NULL, 
	batch INTEGER NOT NULL, 
	attempts TEXT NOT NULL, 
	task_seconds DOUBLE, 
	rejection TEXT NOT NULL, 
	reason TEXT NOT NULL, 
	CONSTRAINT pk_task_slots PRIMARY KEY (uid, number)
);
CREATE TABLE tasks (
	uid TEXT NOT NULL, 
	task BIGINT NOT NULL, 
	attempt INTEGER NOT NULL, 
	state TEXT NOT NULL, 
	failures INTEGER NOT NULL, 
	generation INTEGER, 
	slot INTEGER, 
	node TEXT, 
	code INTEGER, 
	signal INTEGER, 
	cause TEXT, 
	reason TEXT, 
	started_at DOUBLE, 
	ran_seconds DOUBLE, 
	log_begin BIGINT, 
	log_end BIGINT, 
	output BLOB, 
	peak_memory_bytes BIGINT, 
	CONSTRAINT pk_tasks PRIMARY KEY (uid, task, attempt)
);
CREATE TABLE texts (
	digest TEXT NOT NULL, 
	text TEXT NOT NULL, 
	at DOUBLE NOT NULL, 
	CONSTRAINT pk_texts PRIMARY KEY (digest)
);
CREATE TABLE undo_guards (
	id TEXT NOT NULL, 
	document TEXT NOT NULL, 
	outcome TEXT, 
	ended_at DOUBLE, 
	CONSTRAINT pk_undo_guards PRIMARY KEY (id)
);
CREATE TABLE volume_copies (
	node TEXT NOT NULL, 
	name TEXT NOT NULL, 
	project TEXT NOT NULL, 
	volume TEXT NOT NULL, 
	report TEXT NOT NULL, 
	CONSTRAINT pk_volume_copies PRIMARY KEY (node, name)
);
CREATE TABLE workflow_runs (
	run_id TEXT NOT NULL, 
	uid TEXT NOT NULL, 
	request_key TEXT NOT NULL, 
	attempt INTEGER NOT NULL, 
	owner_kind TEXT NOT NULL, 
	owner_project TEXT NOT NULL, 
	owner_name TEXT NOT NULL, 
	workflow TEXT NOT NULL, 
	fingerprint TEXT NOT NULL, 
	input TEXT NOT NULL, 
	state TEXT NOT NULL, 
	epoch INTEGER NOT NULL, 
	result TEXT, 
	error TEXT, 
	waits_for TEXT, 
	created_at DOUBLE NOT NULL, 
	completed_at DOUBLE, 
	engine TEXT, 
	forked_from TEXT, 
	server TEXT, 
	CONSTRAINT pk_workflow_runs PRIMARY KEY (run_id), 
	CONSTRAINT uq_workflow_runs_uid_request_key_attempt UNIQUE (uid, request_key, attempt)
);
INSERT INTO "workflow_runs" VALUES('7221ddfd-fecc-467c-a868-b93ca44c9a2a','b129c66b-dd19-4ca5-89cd-fe7ff916fd3a','succeeded',1,'task','default','succeeded','ship','14077c3e0fb828a338524bb6265a62b8fdecf609834d8b71bae907bc93bb5085','{"case":"succeeded"}','succeeded',1,'["0.7.0","0.7.0"]',NULL,NULL,1.79913629820254778865e+09,1.7991362993894197941e+09,'dbos',NULL,'');
INSERT INTO "workflow_runs" VALUES('60007129-28e6-46fa-b5e2-e48cf44b24ff','9e3d94e9-a659-4232-bc28-2c9b4a24a42f','forked',1,'task','default','forked','ship','1f98c04aef724bbf870960dd176e446264ecc57fddb70dcc91ce5f39ba95a531','{"case":"forked"}','failed',1,NULL,'ValueError: broken in 0.7.0 (ship.workflow.py:18)',NULL,1.79913629825373697287e+09,1.7991362994367487431e+09,'dbos',NULL,'');
INSERT INTO "workflow_runs" VALUES('1fbb0d3b-e0d2-448c-929b-fd59c7d414d5','e677d7bd-00b2-4aea-af94-3f21d7f21c8f','queued',1,'task','default','queued','ship','c7a8e8d84ed92cf94171dedf4ebf92d09c8f8fc0c19771f7e4b5a1ace4cfeb98','{"case":"queued"}','failed',1,NULL,'ValueError: broken in 0.7.0 (ship.workflow.py:18)',NULL,1.7991362982585802078e+09,1.79913629947721362117e+09,'dbos',NULL,'');
INSERT INTO "workflow_runs" VALUES('8fe789e2-b73f-4547-ad41-db5119044bdf','d5a7836c-e42e-42b8-89e1-150231eed210','retried',1,'task','default','retried','ship','ac183a51f0a583e03d544d9643b890b7ed1259470f4319e4db785d58d0a887c6','{"case":"retried"}','interrupted',2,NULL,'/srv/rmctl/project/.rm/workflows/ship.workflow.py: line 1: NameError: name ''Python'' is not defined',NULL,1.7991362982611641884e+09,1.7991363015661659241e+09,'dbos',NULL,'');
INSERT INTO "workflow_runs" VALUES('b87df001-e3b6-4336-b403-0fcf2f85c90e','82aa3058-709f-4947-a602-e8282cc7366f','nested',1,'task','default','nested','ship','e637706342a2aee3a00a82f8fca1ddb6a7228c8fb62a80d37a6c4c39fb773b76','{"case":"nested"}','waiting',1,NULL,NULL,'approval',1.79913629827069807051e+09,NULL,'dbos',NULL,'');
INSERT INTO "workflow_runs" VALUES('4545800c-e713-4f39-ac11-442a6d2e928e','36f59b4f-622f-43a4-8ecc-506c5abc1e64','job',1,'task','default','job','ship','8a25ddf6b43ad0665ae8cc2f699bd8ecdd1ff1a287530be49d7caca7c1e304f7','{"case":"job"}','waiting',1,NULL,NULL,'approval',1.79913629827425074572e+09,NULL,'dbos',NULL,'');
INSERT INTO "workflow_runs" VALUES('49289c1c-76f9-4165-a85f-73a2932f0c70','1b57e4de-92a1-4fe0-a326-a6856306ffb7','waiting',1,'task','default','waiting','ship','30f6464a2e579613a57da2f07e32d696fa839a2026307b84748923a43ae8fd64','{"case":"waiting"}','waiting',1,NULL,NULL,'approval',1.79913629850964951507e+09,NULL,'dbos',NULL,'');
INSERT INTO "workflow_runs" VALUES('d7150e04-f0bc-40ff-a5b2-7f520244d762','aefa47be-a578-4976-8806-c2b0478ab24d','failed',1,'task','default','failed','ship','ccb4eae29b155b90e3d8713f9b61d5ca45b528d6fb690ccf92084f8c54be6448','{"case":"failed"}','failed',1,NULL,'ValueError: broken in 0.7.0 (ship.workflow.py:18)',NULL,1.79913629852053737635e+09,1799136299.49506,'dbos',NULL,'');
INSERT INTO "workflow_runs" VALUES('5cf54eef-97ed-4741-95e5-5761853d99be','9e3d94e9-a659-4232-bc28-2c9b4a24a42f','forked',2,'task','default','forked','ship','1f98c04aef724bbf870960dd176e446264ecc57fddb70dcc91ce5f39ba95a531','{"case":"forked"}','waiting',1,NULL,NULL,'approval',1.79913630053657221793e+09,NULL,'dbos','60007129-28e6-46fa-b5e2-e48cf44b24ff','');
INSERT INTO "workflow_runs" VALUES('73cb712a-73fa-4c61-b67b-b9f35c6eda71','d5a7836c-e42e-42b8-89e1-150231eed210','retried',2,'task','default','retried','ship','ac183a51f0a583e03d544d9643b890b7ed1259470f4319e4db785d58d0a887c6','{"case":"retried"}','interrupted',1,NULL,'/srv/rmctl/project/.rm/workflows/ship.workflow.py: line 1: NameError: name ''Python'' is not defined',NULL,1.79913630157144880297e+09,1.79913630176301026341e+09,'dbos','8fe789e2-b73f-4547-ad41-db5119044bdf','');
INSERT INTO "workflow_runs" VALUES('8c771dfb-b7fd-4390-a2a8-77ad7aa597da','d5a7836c-e42e-42b8-89e1-150231eed210','retried',3,'task','default','retried','ship','ac183a51f0a583e03d544d9643b890b7ed1259470f4319e4db785d58d0a887c6','{"case":"retried"}','waiting',1,NULL,NULL,'approval',1.79913630677106165887e+09,NULL,'dbos','73cb712a-73fa-4c61-b67b-b9f35c6eda71','');
INSERT INTO "workflow_runs" VALUES('7fb9b73e-4107-4202-92f8-a97ffba580d7','640405a2-8aaf-4dbc-9509-6aec54475f4e','killed',1,'task','default','killed','ship','409a138df87340ba2f7c4aafde92a9b327d460105f5f80ba61ac8965360a4d18','{"case":"killed"}','running',1,NULL,NULL,NULL,1.79913630784234595304e+09,NULL,'dbos',NULL,'');
INSERT INTO "workflow_runs" VALUES('aa6eab5a-ee4c-45df-90a9-131d082321b3','b3a9fc74-d089-4e84-943a-1853455b9d1e','uncertain',1,'task','default','uncertain','ship','8d4557e83cedd1cc572313781227fc5910725019db6a1997ea02fc0f53272843','{"case":"uncertain"}','running',1,NULL,NULL,NULL,1.79913630784869527819e+09,NULL,'dbos',NULL,'');
INSERT INTO "workflow_runs" VALUES('01d9f893-ef05-4339-82cf-62dd6745257a','e677d7bd-00b2-4aea-af94-3f21d7f21c8f','queued',2,'task','default','queued','ship','c7a8e8d84ed92cf94171dedf4ebf92d09c8f8fc0c19771f7e4b5a1ace4cfeb98','{"case":"queued"}','pending',0,NULL,NULL,NULL,1.79913630848110866547e+09,NULL,'dbos','1fbb0d3b-e0d2-448c-929b-fd59c7d414d5',NULL);
CREATE TABLE workflow_steps (
	run_id TEXT NOT NULL, 
	name TEXT NOT NULL, 
	state TEXT NOT NULL, 
	manual INTEGER NOT NULL, 
	epoch INTEGER NOT NULL, 
	result TEXT, 
	error TEXT, 
	started_at DOUBLE NOT NULL, 
	ended_at DOUBLE, 
	job TEXT, 
	CONSTRAINT pk_workflow_steps PRIMARY KEY (run_id, name)
);
INSERT INTO "workflow_steps" VALUES('7221ddfd-fecc-467c-a868-b93ca44c9a2a','build','done',0,1,'{}','',1.79913629936575698853e+09,1.79913629937492370604e+09,NULL);
INSERT INTO "workflow_steps" VALUES('7221ddfd-fecc-467c-a868-b93ca44c9a2a','announce','done',0,1,'{}','',1.79913629937743163112e+09,1.79913629938157391551e+09,NULL);
INSERT INTO "workflow_steps" VALUES('b87df001-e3b6-4336-b403-0fcf2f85c90e','build','done',0,1,'{}','',1.79913629940471768379e+09,1.79913629941886901858e+09,NULL);
INSERT INTO "workflow_steps" VALUES('1fbb0d3b-e0d2-448c-929b-fd59c7d414d5','build','done',0,1,'{}','',1.79913629940871620175e+09,1.79913629945494222637e+09,NULL);
INSERT INTO "workflow_steps" VALUES('8c771dfb-b7fd-4390-a2a8-77ad7aa597da','build','done',0,0,'{}','',1.79913629942186784746e+09,1.79913629943622803688e+09,NULL);
INSERT INTO "workflow_steps" VALUES('60007129-28e6-46fa-b5e2-e48cf44b24ff','build','done',0,1,'{}','',1.79913629942218518259e+09,1.79913629942636108397e+09,NULL);
INSERT INTO "workflow_steps" VALUES('b87df001-e3b6-4336-b403-0fcf2f85c90e','outer','done',0,1,'{}','',1.7991362994224009514e+09,1.79913629943368172641e+09,NULL);
INSERT INTO "workflow_steps" VALUES('b87df001-e3b6-4336-b403-0fcf2f85c90e','inner','done',0,1,'{"$rm.nested":null}','',1.79913629943140816695e+09,1.79913629943223834042e+09,NULL);
INSERT INTO "workflow_steps" VALUES('60007129-28e6-46fa-b5e2-e48cf44b24ff','test','failed',0,1,'{}','ValueError: broken in 0.7.0',1.79913629943173503872e+09,1.79913629943433475491e+09,NULL);
INSERT INTO "workflow_steps" VALUES('b87df001-e3b6-4336-b403-0fcf2f85c90e','ask','started',0,1,'{}','',1.79913629943492627146e+09,NULL,NULL);
INSERT INTO "workflow_steps" VALUES('b87df001-e3b6-4336-b403-0fcf2f85c90e','prepare','done',0,1,'{"$rm.nested":null}','',1.79913629943595147135e+09,1.79913629943923759459e+09,NULL);
INSERT INTO "workflow_steps" VALUES('8c771dfb-b7fd-4390-a2a8-77ad7aa597da','first','done',2,0,'1','',1.79913629944515514368e+09,1.79913630126047086716e+09,NULL);
INSERT INTO "workflow_steps" VALUES('b87df001-e3b6-4336-b403-0fcf2f85c90e','approval','started',2,1,'{"$rm.nested":null}','',1.79913629945396137234e+09,NULL,NULL);
INSERT INTO "workflow_steps" VALUES('1fbb0d3b-e0d2-448c-929b-fd59c7d414d5','test','failed',0,1,'{}','ValueError: broken in 0.7.0',1.79913629946419525149e+09,1.79913629947097802159e+09,NULL);
INSERT INTO "workflow_steps" VALUES('4545800c-e713-4f39-ac11-442a6d2e928e','build','done',0,1,'{}','',1.79913629946461844444e+09,1.79913629946841835977e+09,NULL);
INSERT INTO "workflow_steps" VALUES('49289c1c-76f9-4165-a85f-73a2932f0c70','build','done',0,1,'{}','',1.79913629946903395658e+09,1.79913629947235846522e+09,NULL);
INSERT INTO "workflow_steps" VALUES('4545800c-e713-4f39-ac11-442a6d2e928e','count','failed',0,1,'{"$rm.error":{"state":{"__cause__":null,"__str__":"step \"count\": its job was not submitted: ctx.job requires the setting workflows.engine = \"store\"","args":{"$rm.tuple":["step \"count\": its job was not submitted: ctx.job requires the setting workflows.engine = \"store\""]}},"types":["rmctl.controllers.definitions.sdk.outcomes:StepFailed","builtins:Exception"]}}','step "count": its job was not submitted: ctx.job requires the setting workflows.engine = "store"',1.79913629947125577922e+09,1.79913629947125577922e+09,NULL);
INSERT INTO "workflow_steps" VALUES('49289c1c-76f9-4165-a85f-73a2932f0c70','typed','done',0,1,'{}','',1.799136299474894762e+09,1.7991362994780731201e+09,NULL);
INSERT INTO "workflow_steps" VALUES('d7150e04-f0bc-40ff-a5b2-7f520244d762','build','done',0,1,'{}','',1799136299.47511,1.79913629947833466531e+09,NULL);
INSERT INTO "workflow_steps" VALUES('4545800c-e713-4f39-ac11-442a6d2e928e','approval','started',2,1,NULL,'',1.79913629947959542278e+09,NULL,NULL);
INSERT INTO "workflow_steps" VALUES('49289c1c-76f9-4165-a85f-73a2932f0c70','empty','done',0,1,'{}','',1.79913629948466300963e+09,1.79913629949015808104e+09,NULL);
INSERT INTO "workflow_steps" VALUES('d7150e04-f0bc-40ff-a5b2-7f520244d762','test','failed',0,1,'{}','ValueError: broken in 0.7.0',1.79913629948526430134e+09,1.79913629949383640288e+09,NULL);
INSERT INTO "workflow_steps" VALUES('49289c1c-76f9-4165-a85f-73a2932f0c70','none','done',0,1,'{}','',1.7991362994935111999e+09,1.79913629949474048611e+09,NULL);
INSERT INTO "workflow_steps" VALUES('49289c1c-76f9-4165-a85f-73a2932f0c70','handled','failed',0,1,'{}','ValueError: broken in 0.7.0',1.79913629950191473962e+09,1.79913629950375390052e+09,NULL);
INSERT INTO "workflow_steps" VALUES('49289c1c-76f9-4165-a85f-73a2932f0c70','token','done',0,1,'{}','',1.79913629950522780415e+09,1.7991362995060613155e+09,NULL);
INSERT INTO "workflow_steps" VALUES('49289c1c-76f9-4165-a85f-73a2932f0c70','push','done',1,1,'"0.7.0"','',1.79913629950793814652e+09,1.79913629950999546048e+09,NULL);
INSERT INTO "workflow_steps" VALUES('49289c1c-76f9-4165-a85f-73a2932f0c70','approval','started',2,1,NULL,'',1.79913629951522660251e+09,NULL,NULL);
INSERT INTO "workflow_steps" VALUES('5cf54eef-97ed-4741-95e5-5761853d99be','build','done',0,0,'{}','',1.79913629942218518259e+09,1.79913629942636108397e+09,NULL);
INSERT INTO "workflow_steps" VALUES('5cf54eef-97ed-4741-95e5-5761853d99be','test','done',0,1,'{}','',1.79913630074065542226e+09,1.79913630074200725558e+09,NULL);
INSERT INTO "workflow_steps" VALUES('5cf54eef-97ed-4741-95e5-5761853d99be','approval','started',2,1,NULL,'',1.79913630074469065665e+09,NULL,NULL);
INSERT INTO "workflow_steps" VALUES('8c771dfb-b7fd-4390-a2a8-77ad7aa597da','test','done',0,1,'{}','',1.79913630718804836271e+09,1.79913630718910670276e+09,NULL);
INSERT INTO "workflow_steps" VALUES('8c771dfb-b7fd-4390-a2a8-77ad7aa597da','approval','started',2,1,NULL,'',1.79913630719361329083e+09,NULL,NULL);
INSERT INTO "workflow_steps" VALUES('7fb9b73e-4107-4202-92f8-a97ffba580d7','build','done',0,1,'{}','',1.79913630785553359985e+09,1.79913630785702800753e+09,NULL);
INSERT INTO "workflow_steps" VALUES('7fb9b73e-4107-4202-92f8-a97ffba580d7','upload','started',0,1,'{}','',1.7991363078582081795e+09,NULL,NULL);
INSERT INTO "workflow_steps" VALUES('aa6eab5a-ee4c-45df-90a9-131d082321b3','build','done',0,1,'{}','',1.79913630805970835681e+09,1.79913630806299591063e+09,NULL);
INSERT INTO "workflow_steps" VALUES('aa6eab5a-ee4c-45df-90a9-131d082321b3','push','started',1,1,NULL,'',1.79913630806393909453e+09,NULL,NULL);
INSERT INTO "workflow_steps" VALUES('01d9f893-ef05-4339-82cf-62dd6745257a','build','done',0,0,'{}','',1.79913629940871620175e+09,1.79913629945494222637e+09,NULL);
CREATE INDEX ix_allocations_node ON allocations (node);
CREATE INDEX ix_allocations_pool ON allocations (pool);
CREATE INDEX ix_allocations_uid ON allocations (uid);
CREATE INDEX ix_allocations_timed ON allocations (node) WHERE kind <> 'job' OR inside IS NOT NULL OR ends_at IS NOT NULL;
CREATE INDEX ix_blobs_digest ON blobs (digest);
CREATE INDEX ix_credentials_node ON credentials (node);
CREATE INDEX ix_device_bookings_allocation ON device_bookings (allocation);
CREATE INDEX ix_effects_provider_state_available_at ON effects (provider, state, available_at);
CREATE INDEX ix_effects_target_state ON effects (target, state);
CREATE INDEX ix_effects_unfinished ON effects (uid, completed_at, created_at) WHERE completed_at IS NULL;
CREATE INDEX ix_events_kind_project_name ON events (kind, project, name);
CREATE INDEX ix_events_revision ON events (revision);
CREATE INDEX ix_events_uid ON events (uid);
CREATE INDEX ix_instances_node ON instances (node);
CREATE INDEX ix_machines_pool_tier ON machines (pool, tier);
CREATE INDEX ix_move_slots_pool ON move_slots (pool);
CREATE INDEX ix_move_slots_project_bundle ON move_slots (project, bundle);
CREATE INDEX ix_placement_log_kind_name_id ON placement_log (kind, name, id);
CREATE INDEX ix_port_claims_allocation ON port_claims (allocation);
CREATE INDEX ix_queue_lane_available_at ON queue (lane, available_at, sequence);
CREATE INDEX ix_resources_owner ON resources (owner);
CREATE INDEX ix_tasks_uid_state_task ON tasks (uid, state, task);
CREATE INDEX ix_undo_guards_ended_at ON undo_guards (ended_at);
CREATE INDEX ix_volume_copies_volume ON volume_copies (volume);
CREATE INDEX ix_workflow_runs_state ON workflow_runs (state);
CREATE INDEX ix_workflow_steps_jobs ON workflow_steps (ended_at) WHERE job IS NOT NULL AND ended_at IS NULL;
CREATE INDEX ix_labels_kind_key_value ON labels (kind, "key", value);
CREATE INDEX ix_subscriptions_uid ON subscriptions (uid);
DELETE FROM "sqlite_sequence";
INSERT INTO "sqlite_sequence" VALUES('changes',88);
COMMIT;
