BEGIN TRANSACTION;
CREATE TABLE alembic_version (
	version_num VARCHAR(32) NOT NULL, 
	CONSTRAINT alembic_version_pkc PRIMARY KEY (version_num)
);
INSERT INTO "alembic_version" VALUES('0005');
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
	created_at DOUBLE NOT NULL, kind TEXT DEFAULT 'job' NOT NULL, devices TEXT DEFAULT '[]' NOT NULL, starts_at DOUBLE, ends_at DOUBLE, tenant TEXT, lease INTEGER DEFAULT '0' NOT NULL, holder TEXT, inside TEXT, 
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
INSERT INTO "applied" VALUES('60f4d4c0-8b88-4596-8b9c-6dd9ba01d519','rmctl','{"annotations":{},"labels":{"team":"web"},"spec":{"text":"hello"}}',1.79822668294713044166e+09);
INSERT INTO "applied" VALUES('60f4d4c0-8b88-4596-8b9c-6dd9ba01d519','rmctl','{"annotations":{},"labels":{"team":"web"},"spec":{"text":"hello"}}',1.79822668294713044166e+09);
INSERT INTO "applied" VALUES('a27b1b0a-e090-43d0-be74-513b251dad1d','rmctl','{"annotations":{},"labels":{"team":"web"},"spec":{"text":"hello"}}',1.79822668360677361486e+09);
INSERT INTO "applied" VALUES('a27b1b0a-e090-43d0-be74-513b251dad1d','rmctl','{"annotations":{},"labels":{"team":"web"},"spec":{"text":"hello"}}',1.79822668360677361486e+09);
INSERT INTO "applied" VALUES('a1b189ce-7f71-476e-b7a2-a3c7c572a540','rmctl','{"annotations":{},"labels":{"team":"web"},"spec":{"text":"hello"}}',1.7982266846883468628e+09);
INSERT INTO "applied" VALUES('a1b189ce-7f71-476e-b7a2-a3c7c572a540','rmctl','{"annotations":{},"labels":{"team":"web"},"spec":{"text":"hello"}}',1.7982266846883468628e+09);
INSERT INTO "applied" VALUES('2983d4f1-26fd-46f7-970b-ccb24e6e4746','rmctl','{"annotations":{},"labels":{},"spec":{"cron":"0 6 * * *","wakes":[{"key":"one","kind":"alert"}]}}',1.79822668518762922287e+09);
INSERT INTO "applied" VALUES('2983d4f1-26fd-46f7-970b-ccb24e6e4746','rmctl','{"annotations":{},"labels":{},"spec":{"cron":"0 6 * * *","wakes":[{"key":"one","kind":"alert"}]}}',1.79822668518762922287e+09);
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
INSERT INTO "changes" VALUES(1,1.79822668190239024158e+09,'ADDED','pool','','default','d04cddc8-7cad-41c0-8c2a-6dc2b3e325b8','{"apiVersion":"rmctl/v1","kind":"pool","metadata":{"creationTimestamp":"2026-12-25T19:24:41Z","generation":1,"name":"default","resourceVersion":"0","uid":"d04cddc8-7cad-41c0-8c2a-6dc2b3e325b8"},"spec":{"tiers":[{"kind":"local-servers","name":"local","scaleOut":"fixed"}]},"status":{"claimedCapacity":0.0,"conditions":[],"liveSpares":0,"nodeCount":0,"observedGeneration":0,"spareTarget":0,"tiers":[],"totalCapacity":0.0,"usedCapacityFraction":0.0,"waitingJobs":0}}');
INSERT INTO "changes" VALUES(2,1.79822668190239024158e+09,'ADDED','event','','default','d04cddc8-7cad-41c0-8c2a-6dc2b3e325b8','{"count":1,"firstAt":"2026-12-25T19:24:41.902Z","for":"pool/default","kind":"pool","lastAt":"2026-12-25T19:24:41.902Z","message":"created","name":"default","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(3,1.79822668195547461511e+09,'MODIFIED','pool','','default','d04cddc8-7cad-41c0-8c2a-6dc2b3e325b8','{"apiVersion":"rmctl/v1","kind":"pool","metadata":{"creationTimestamp":"2026-12-25T19:24:41Z","generation":1,"name":"default","resourceVersion":"1","uid":"d04cddc8-7cad-41c0-8c2a-6dc2b3e325b8"},"spec":{"tiers":[{"kind":"local-servers","name":"local","scaleOut":"fixed"}]},"status":{"claimedCapacity":0.0,"conditions":[{"lastTransitionTime":"2026-12-25T19:24:41.955Z","message":"has no nodes: rmctl node join NAME --pool default","observedGeneration":1,"reason":"NoNodes","status":"False","type":"Ready"}],"liveSpares":0,"nodeCount":0,"observedGeneration":1,"spareTarget":0,"tiers":[{"freeCapacity":0.0,"name":"local","nodes":0,"prospective":0}],"totalCapacity":0.0,"usedCapacityFraction":0.0,"waitingJobs":0}}');
INSERT INTO "changes" VALUES(4,1.79822668294713044166e+09,'ADDED','alert','default','one','60f4d4c0-8b88-4596-8b9c-6dd9ba01d519','{"apiVersion":"rmctl/v1","kind":"alert","metadata":{"creationTimestamp":"2026-12-25T19:24:42Z","generation":1,"labels":{"team":"web"},"name":"one","namespace":"default","resourceVersion":"0","uid":"60f4d4c0-8b88-4596-8b9c-6dd9ba01d519"},"spec":{"text":"hello"},"status":{"conditions":[],"length":0,"observedGeneration":0}}');
INSERT INTO "changes" VALUES(5,1.79822668294713044166e+09,'ADDED','event','default','one','60f4d4c0-8b88-4596-8b9c-6dd9ba01d519','{"count":1,"firstAt":"2026-12-25T19:24:42.947Z","for":"alert/one","kind":"alert","lastAt":"2026-12-25T19:24:42.947Z","message":"created","name":"one","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(6,1.79822668294713044166e+09,'ADDED','event','default','one','60f4d4c0-8b88-4596-8b9c-6dd9ba01d519','{"count":1,"firstAt":"2026-12-25T19:24:42.947Z","for":"alert/one","kind":"alert","lastAt":"2026-12-25T19:24:42.947Z","message":"root created generation 1","name":"one","payload":{"by":"root","reason":"","verb":"created generation 1"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(7,1.79822668296254897118e+09,'ADDED','event','default','one','60f4d4c0-8b88-4596-8b9c-6dd9ba01d519','{"count":1,"firstAt":"2026-12-25T19:24:42.963Z","for":"alert/one","kind":"alert","lastAt":"2026-12-25T19:24:42.963Z","message":"announce alert:1","name":"one","payload":{},"severity":"Normal","type":"EffectPending"}');
INSERT INTO "changes" VALUES(8,1.7982266829734919071e+09,'ADDED','event','default','one','60f4d4c0-8b88-4596-8b9c-6dd9ba01d519','{"count":1,"firstAt":"2026-12-25T19:24:42.973Z","for":"alert/one","kind":"alert","lastAt":"2026-12-25T19:24:42.973Z","message":"announce alert:1: done as one","name":"one","payload":{},"severity":"Normal","type":"EffectApplied"}');
INSERT INTO "changes" VALUES(9,1.79822668297774624821e+09,'MODIFIED','alert','default','one','60f4d4c0-8b88-4596-8b9c-6dd9ba01d519','{"apiVersion":"rmctl/v1","kind":"alert","metadata":{"creationTimestamp":"2026-12-25T19:24:42Z","finalizers":["example/announced"],"generation":1,"labels":{"team":"web"},"name":"one","namespace":"default","resourceVersion":"4","uid":"60f4d4c0-8b88-4596-8b9c-6dd9ba01d519"},"spec":{"text":"hello"},"status":{"conditions":[{"lastTransitionTime":"2026-12-25T19:24:42.978Z","message":"","observedGeneration":1,"reason":"Done","status":"True","type":"Ready"}],"length":5,"observedGeneration":1}}');
INSERT INTO "changes" VALUES(10,1.79822668312595129007e+09,'ADDED','alert','default','gone','89f986fe-0912-488d-b53c-4357d4c49878','{"apiVersion":"rmctl/v1","kind":"alert","metadata":{"creationTimestamp":"2026-12-25T19:24:43Z","generation":1,"labels":{"team":"web"},"name":"gone","namespace":"default","resourceVersion":"0","uid":"89f986fe-0912-488d-b53c-4357d4c49878"},"spec":{"text":"hello"},"status":{"conditions":[],"length":0,"observedGeneration":0}}');
INSERT INTO "changes" VALUES(11,1.79822668312595129007e+09,'ADDED','event','default','gone','89f986fe-0912-488d-b53c-4357d4c49878','{"count":1,"firstAt":"2026-12-25T19:24:43.126Z","for":"alert/gone","kind":"alert","lastAt":"2026-12-25T19:24:43.126Z","message":"created","name":"gone","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(12,1.79822668312595129007e+09,'ADDED','event','default','gone','89f986fe-0912-488d-b53c-4357d4c49878','{"count":1,"firstAt":"2026-12-25T19:24:43.126Z","for":"alert/gone","kind":"alert","lastAt":"2026-12-25T19:24:43.126Z","message":"root created generation 1","name":"gone","payload":{"by":"root","reason":"","verb":"created generation 1"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(13,1.79822668313591456411e+09,'ADDED','event','default','gone','89f986fe-0912-488d-b53c-4357d4c49878','{"count":1,"firstAt":"2026-12-25T19:24:43.136Z","for":"alert/gone","kind":"alert","lastAt":"2026-12-25T19:24:43.136Z","message":"announce alert:1","name":"gone","payload":{},"severity":"Normal","type":"EffectPending"}');
INSERT INTO "changes" VALUES(14,1.79822668314084148409e+09,'ADDED','event','default','gone','89f986fe-0912-488d-b53c-4357d4c49878','{"count":1,"firstAt":"2026-12-25T19:24:43.141Z","for":"alert/gone","kind":"alert","lastAt":"2026-12-25T19:24:43.141Z","message":"announce alert:1: done as gone","name":"gone","payload":{},"severity":"Normal","type":"EffectApplied"}');
INSERT INTO "changes" VALUES(15,1.79822668314295268064e+09,'MODIFIED','alert','default','gone','89f986fe-0912-488d-b53c-4357d4c49878','{"apiVersion":"rmctl/v1","kind":"alert","metadata":{"creationTimestamp":"2026-12-25T19:24:43Z","finalizers":["example/announced"],"generation":1,"labels":{"team":"web"},"name":"gone","namespace":"default","resourceVersion":"10","uid":"89f986fe-0912-488d-b53c-4357d4c49878"},"spec":{"text":"hello"},"status":{"conditions":[{"lastTransitionTime":"2026-12-25T19:24:43.143Z","message":"","observedGeneration":1,"reason":"Done","status":"True","type":"Ready"}],"length":5,"observedGeneration":1}}');
INSERT INTO "changes" VALUES(16,1.79822668360677361486e+09,'ADDED','migration','default','one','a27b1b0a-e090-43d0-be74-513b251dad1d','{"apiVersion":"rmctl/v1","kind":"migration","metadata":{"creationTimestamp":"2026-12-25T19:24:43Z","generation":1,"labels":{"team":"web"},"name":"one","namespace":"default","resourceVersion":"0","uid":"a27b1b0a-e090-43d0-be74-513b251dad1d"},"spec":{"text":"hello"},"status":{"conditions":[],"length":0,"observedGeneration":0}}');
INSERT INTO "changes" VALUES(17,1.79822668360677361486e+09,'ADDED','event','default','one','a27b1b0a-e090-43d0-be74-513b251dad1d','{"count":1,"firstAt":"2026-12-25T19:24:43.607Z","for":"migration/one","kind":"migration","lastAt":"2026-12-25T19:24:43.607Z","message":"created","name":"one","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(18,1.79822668360677361486e+09,'ADDED','event','default','one','a27b1b0a-e090-43d0-be74-513b251dad1d','{"count":1,"firstAt":"2026-12-25T19:24:43.607Z","for":"migration/one","kind":"migration","lastAt":"2026-12-25T19:24:43.607Z","message":"root created generation 1","name":"one","payload":{"by":"root","reason":"","verb":"created generation 1"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(19,1.7982266836261851788e+09,'ADDED','event','default','one','a27b1b0a-e090-43d0-be74-513b251dad1d','{"count":1,"firstAt":"2026-12-25T19:24:43.626Z","for":"migration/one","kind":"migration","lastAt":"2026-12-25T19:24:43.626Z","message":"announce migration:1","name":"one","payload":{},"severity":"Normal","type":"EffectPending"}');
INSERT INTO "changes" VALUES(20,1.79822668363648247719e+09,'ADDED','event','default','one','a27b1b0a-e090-43d0-be74-513b251dad1d','{"count":1,"firstAt":"2026-12-25T19:24:43.636Z","for":"migration/one","kind":"migration","lastAt":"2026-12-25T19:24:43.636Z","message":"announce migration:1: done as one","name":"one","payload":{},"severity":"Normal","type":"EffectApplied"}');
INSERT INTO "changes" VALUES(21,1.79822668363929057122e+09,'MODIFIED','migration','default','one','a27b1b0a-e090-43d0-be74-513b251dad1d','{"apiVersion":"rmctl/v1","kind":"migration","metadata":{"creationTimestamp":"2026-12-25T19:24:43Z","finalizers":["example/announced"],"generation":1,"labels":{"team":"web"},"name":"one","namespace":"default","resourceVersion":"16","uid":"a27b1b0a-e090-43d0-be74-513b251dad1d"},"spec":{"text":"hello"},"status":{"conditions":[{"lastTransitionTime":"2026-12-25T19:24:43.639Z","message":"","observedGeneration":1,"reason":"Done","status":"True","type":"Ready"}],"length":5,"observedGeneration":1}}');
INSERT INTO "changes" VALUES(22,1.79822668402857136727e+09,'ADDED','migration','default','gone','495a5b02-908c-4d9f-afaf-7cb9bd26adb0','{"apiVersion":"rmctl/v1","kind":"migration","metadata":{"creationTimestamp":"2026-12-25T19:24:44Z","generation":1,"labels":{"team":"web"},"name":"gone","namespace":"default","resourceVersion":"0","uid":"495a5b02-908c-4d9f-afaf-7cb9bd26adb0"},"spec":{"text":"hello"},"status":{"conditions":[],"length":0,"observedGeneration":0}}');
INSERT INTO "changes" VALUES(23,1.79822668402857136727e+09,'ADDED','event','default','gone','495a5b02-908c-4d9f-afaf-7cb9bd26adb0','{"count":1,"firstAt":"2026-12-25T19:24:44.029Z","for":"migration/gone","kind":"migration","lastAt":"2026-12-25T19:24:44.029Z","message":"created","name":"gone","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(24,1.79822668402857136727e+09,'ADDED','event','default','gone','495a5b02-908c-4d9f-afaf-7cb9bd26adb0','{"count":1,"firstAt":"2026-12-25T19:24:44.029Z","for":"migration/gone","kind":"migration","lastAt":"2026-12-25T19:24:44.029Z","message":"root created generation 1","name":"gone","payload":{"by":"root","reason":"","verb":"created generation 1"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(25,1.79822668404265069959e+09,'ADDED','event','default','gone','495a5b02-908c-4d9f-afaf-7cb9bd26adb0','{"count":1,"firstAt":"2026-12-25T19:24:44.043Z","for":"migration/gone","kind":"migration","lastAt":"2026-12-25T19:24:44.043Z","message":"announce migration:1","name":"gone","payload":{},"severity":"Normal","type":"EffectPending"}');
INSERT INTO "changes" VALUES(26,1.79822668404710340498e+09,'ADDED','event','default','gone','495a5b02-908c-4d9f-afaf-7cb9bd26adb0','{"count":1,"firstAt":"2026-12-25T19:24:44.047Z","for":"migration/gone","kind":"migration","lastAt":"2026-12-25T19:24:44.047Z","message":"announce migration:1: done as gone","name":"gone","payload":{},"severity":"Normal","type":"EffectApplied"}');
INSERT INTO "changes" VALUES(27,1.79822668404941391948e+09,'MODIFIED','migration','default','gone','495a5b02-908c-4d9f-afaf-7cb9bd26adb0','{"apiVersion":"rmctl/v1","kind":"migration","metadata":{"creationTimestamp":"2026-12-25T19:24:44Z","finalizers":["example/announced"],"generation":1,"labels":{"team":"web"},"name":"gone","namespace":"default","resourceVersion":"22","uid":"495a5b02-908c-4d9f-afaf-7cb9bd26adb0"},"spec":{"text":"hello"},"status":{"conditions":[{"lastTransitionTime":"2026-12-25T19:24:44.049Z","message":"","observedGeneration":1,"reason":"Done","status":"True","type":"Ready"}],"length":5,"observedGeneration":1}}');
INSERT INTO "changes" VALUES(28,1.7982266846883468628e+09,'ADDED','spare-pool','default','one','a1b189ce-7f71-476e-b7a2-a3c7c572a540','{"apiVersion":"rmctl/v1","kind":"spare-pool","metadata":{"creationTimestamp":"2026-12-25T19:24:44Z","generation":1,"labels":{"team":"web"},"name":"one","namespace":"default","resourceVersion":"0","uid":"a1b189ce-7f71-476e-b7a2-a3c7c572a540"},"spec":{"text":"hello"},"status":{"conditions":[],"length":0,"observedGeneration":0}}');
INSERT INTO "changes" VALUES(29,1.7982266846883468628e+09,'ADDED','event','default','one','a1b189ce-7f71-476e-b7a2-a3c7c572a540','{"count":1,"firstAt":"2026-12-25T19:24:44.688Z","for":"spare-pool/one","kind":"spare-pool","lastAt":"2026-12-25T19:24:44.688Z","message":"created","name":"one","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(30,1.7982266846883468628e+09,'ADDED','event','default','one','a1b189ce-7f71-476e-b7a2-a3c7c572a540','{"count":1,"firstAt":"2026-12-25T19:24:44.688Z","for":"spare-pool/one","kind":"spare-pool","lastAt":"2026-12-25T19:24:44.688Z","message":"root created generation 1","name":"one","payload":{"by":"root","reason":"","verb":"created generation 1"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(31,1.79822668470246219639e+09,'ADDED','event','default','one','a1b189ce-7f71-476e-b7a2-a3c7c572a540','{"count":1,"firstAt":"2026-12-25T19:24:44.702Z","for":"spare-pool/one","kind":"spare-pool","lastAt":"2026-12-25T19:24:44.702Z","message":"announce spare-pool:1","name":"one","payload":{},"severity":"Normal","type":"EffectPending"}');
INSERT INTO "changes" VALUES(32,1.79822668471074819567e+09,'ADDED','event','default','one','a1b189ce-7f71-476e-b7a2-a3c7c572a540','{"count":1,"firstAt":"2026-12-25T19:24:44.711Z","for":"spare-pool/one","kind":"spare-pool","lastAt":"2026-12-25T19:24:44.711Z","message":"announce spare-pool:1: done as one","name":"one","payload":{},"severity":"Normal","type":"EffectApplied"}');
INSERT INTO "changes" VALUES(33,1.79822668471293377876e+09,'MODIFIED','spare-pool','default','one','a1b189ce-7f71-476e-b7a2-a3c7c572a540','{"apiVersion":"rmctl/v1","kind":"spare-pool","metadata":{"creationTimestamp":"2026-12-25T19:24:44Z","finalizers":["example/announced"],"generation":1,"labels":{"team":"web"},"name":"one","namespace":"default","resourceVersion":"28","uid":"a1b189ce-7f71-476e-b7a2-a3c7c572a540"},"spec":{"text":"hello"},"status":{"conditions":[{"lastTransitionTime":"2026-12-25T19:24:44.713Z","message":"","observedGeneration":1,"reason":"Done","status":"True","type":"Ready"}],"length":5,"observedGeneration":1}}');
INSERT INTO "changes" VALUES(34,1.79822668498454380035e+09,'ADDED','event','default','gone','89f986fe-0912-488d-b53c-4357d4c49878','{"count":1,"firstAt":"2026-12-25T19:24:44.985Z","for":"alert/gone","kind":"alert","lastAt":"2026-12-25T19:24:44.985Z","message":"its deletion was asked for","name":"gone","payload":{},"severity":"Normal","type":"DeletionRequested"}');
INSERT INTO "changes" VALUES(35,1.79822668498454380035e+09,'MODIFIED','alert','default','gone','89f986fe-0912-488d-b53c-4357d4c49878','{"apiVersion":"rmctl/v1","kind":"alert","metadata":{"creationTimestamp":"2026-12-25T19:24:43Z","deletionTimestamp":"2026-12-25T19:24:44Z","finalizers":["example/announced"],"generation":1,"labels":{"team":"web"},"name":"gone","namespace":"default","resourceVersion":"15","uid":"89f986fe-0912-488d-b53c-4357d4c49878"},"spec":{"text":"hello"},"status":{"conditions":[{"lastTransitionTime":"2026-12-25T19:24:43.143Z","message":"","observedGeneration":1,"reason":"Done","status":"True","type":"Ready"}],"length":5,"observedGeneration":1}}');
INSERT INTO "changes" VALUES(36,1.79822668498454380035e+09,'ADDED','event','default','gone','89f986fe-0912-488d-b53c-4357d4c49878','{"count":1,"firstAt":"2026-12-25T19:24:44.985Z","for":"alert/gone","kind":"alert","lastAt":"2026-12-25T19:24:44.985Z","message":"root asked for its deletion","name":"gone","payload":{"by":"root","reason":"","verb":"asked for its deletion"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(37,1.79822668499097275732e+09,'ADDED','event','default','gone','495a5b02-908c-4d9f-afaf-7cb9bd26adb0','{"count":1,"firstAt":"2026-12-25T19:24:44.991Z","for":"migration/gone","kind":"migration","lastAt":"2026-12-25T19:24:44.991Z","message":"its deletion was asked for","name":"gone","payload":{},"severity":"Normal","type":"DeletionRequested"}');
INSERT INTO "changes" VALUES(38,1.79822668499097275732e+09,'MODIFIED','migration','default','gone','495a5b02-908c-4d9f-afaf-7cb9bd26adb0','{"apiVersion":"rmctl/v1","kind":"migration","metadata":{"creationTimestamp":"2026-12-25T19:24:44Z","deletionTimestamp":"2026-12-25T19:24:44Z","finalizers":["example/announced"],"generation":1,"labels":{"team":"web"},"name":"gone","namespace":"default","resourceVersion":"27","uid":"495a5b02-908c-4d9f-afaf-7cb9bd26adb0"},"spec":{"text":"hello"},"status":{"conditions":[{"lastTransitionTime":"2026-12-25T19:24:44.049Z","message":"","observedGeneration":1,"reason":"Done","status":"True","type":"Ready"}],"length":5,"observedGeneration":1}}');
INSERT INTO "changes" VALUES(39,1.79822668499097275732e+09,'ADDED','event','default','gone','495a5b02-908c-4d9f-afaf-7cb9bd26adb0','{"count":1,"firstAt":"2026-12-25T19:24:44.991Z","for":"migration/gone","kind":"migration","lastAt":"2026-12-25T19:24:44.991Z","message":"root asked for its deletion","name":"gone","payload":{"by":"root","reason":"","verb":"asked for its deletion"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(40,1.79822668499434256553e+09,'MODIFIED','alert','default','gone','89f986fe-0912-488d-b53c-4357d4c49878','{"apiVersion":"rmctl/v1","kind":"alert","metadata":{"creationTimestamp":"2026-12-25T19:24:43Z","deletionTimestamp":"2026-12-25T19:24:44Z","generation":1,"labels":{"team":"web"},"name":"gone","namespace":"default","resourceVersion":"35","uid":"89f986fe-0912-488d-b53c-4357d4c49878"},"spec":{"text":"hello"},"status":{"conditions":[{"lastTransitionTime":"2026-12-25T19:24:43.143Z","message":"","observedGeneration":1,"reason":"Done","status":"True","type":"Ready"}],"length":5,"observedGeneration":1}}');
INSERT INTO "changes" VALUES(41,1.79822668499434256553e+09,'DELETED','alert','default','gone','89f986fe-0912-488d-b53c-4357d4c49878','{"apiVersion":"rmctl/v1","kind":"alert","metadata":{"creationTimestamp":"2026-12-25T19:24:43Z","deletionTimestamp":"2026-12-25T19:24:44Z","generation":1,"labels":{"team":"web"},"name":"gone","namespace":"default","resourceVersion":"40","uid":"89f986fe-0912-488d-b53c-4357d4c49878"},"spec":{"text":"hello"},"status":{"conditions":[{"lastTransitionTime":"2026-12-25T19:24:43.143Z","message":"","observedGeneration":1,"reason":"Done","status":"True","type":"Ready"}],"length":5,"observedGeneration":1}}');
INSERT INTO "changes" VALUES(42,1.79822668499434256553e+09,'ADDED','event','default','gone','89f986fe-0912-488d-b53c-4357d4c49878','{"count":1,"firstAt":"2026-12-25T19:24:44.994Z","for":"alert/gone","kind":"alert","lastAt":"2026-12-25T19:24:44.994Z","message":"gone","name":"gone","payload":{},"severity":"Normal","type":"ResourceDeleted"}');
INSERT INTO "changes" VALUES(43,1.79822668500931572913e+09,'MODIFIED','migration','default','gone','495a5b02-908c-4d9f-afaf-7cb9bd26adb0','{"apiVersion":"rmctl/v1","kind":"migration","metadata":{"creationTimestamp":"2026-12-25T19:24:44Z","deletionTimestamp":"2026-12-25T19:24:44Z","generation":1,"labels":{"team":"web"},"name":"gone","namespace":"default","resourceVersion":"38","uid":"495a5b02-908c-4d9f-afaf-7cb9bd26adb0"},"spec":{"text":"hello"},"status":{"conditions":[{"lastTransitionTime":"2026-12-25T19:24:44.049Z","message":"","observedGeneration":1,"reason":"Done","status":"True","type":"Ready"}],"length":5,"observedGeneration":1}}');
INSERT INTO "changes" VALUES(44,1.79822668500931572913e+09,'DELETED','migration','default','gone','495a5b02-908c-4d9f-afaf-7cb9bd26adb0','{"apiVersion":"rmctl/v1","kind":"migration","metadata":{"creationTimestamp":"2026-12-25T19:24:44Z","deletionTimestamp":"2026-12-25T19:24:44Z","generation":1,"labels":{"team":"web"},"name":"gone","namespace":"default","resourceVersion":"43","uid":"495a5b02-908c-4d9f-afaf-7cb9bd26adb0"},"spec":{"text":"hello"},"status":{"conditions":[{"lastTransitionTime":"2026-12-25T19:24:44.049Z","message":"","observedGeneration":1,"reason":"Done","status":"True","type":"Ready"}],"length":5,"observedGeneration":1}}');
INSERT INTO "changes" VALUES(45,1.79822668500931572913e+09,'ADDED','event','default','gone','495a5b02-908c-4d9f-afaf-7cb9bd26adb0','{"count":1,"firstAt":"2026-12-25T19:24:45.009Z","for":"migration/gone","kind":"migration","lastAt":"2026-12-25T19:24:45.009Z","message":"gone","name":"gone","payload":{},"severity":"Normal","type":"ResourceDeleted"}');
INSERT INTO "changes" VALUES(46,1.79822668518762922287e+09,'ADDED','schedule','default','mornings','2983d4f1-26fd-46f7-970b-ccb24e6e4746','{"apiVersion":"rmctl/v1","kind":"schedule","metadata":{"creationTimestamp":"2026-12-25T19:24:45Z","generation":1,"name":"mornings","namespace":"default","resourceVersion":"0","uid":"2983d4f1-26fd-46f7-970b-ccb24e6e4746"},"spec":{"cron":"0 6 * * *","wakes":[{"key":"one","kind":"alert"}]},"status":{"conditions":[],"observedGeneration":0}}');
INSERT INTO "changes" VALUES(47,1.79822668518762922287e+09,'ADDED','event','default','mornings','2983d4f1-26fd-46f7-970b-ccb24e6e4746','{"count":1,"firstAt":"2026-12-25T19:24:45.188Z","for":"schedule/mornings","kind":"schedule","lastAt":"2026-12-25T19:24:45.188Z","message":"created","name":"mornings","payload":{},"severity":"Normal","type":"ResourceCreated"}');
INSERT INTO "changes" VALUES(48,1.79822668518762922287e+09,'ADDED','event','default','mornings','2983d4f1-26fd-46f7-970b-ccb24e6e4746','{"count":1,"firstAt":"2026-12-25T19:24:45.188Z","for":"schedule/mornings","kind":"schedule","lastAt":"2026-12-25T19:24:45.188Z","message":"root created generation 1","name":"mornings","payload":{"by":"root","reason":"","verb":"created generation 1"},"severity":"Normal","type":"AuditAppended"}');
INSERT INTO "changes" VALUES(49,1.79822668520150423052e+09,'MODIFIED','schedule','default','mornings','2983d4f1-26fd-46f7-970b-ccb24e6e4746','{"apiVersion":"rmctl/v1","kind":"schedule","metadata":{"creationTimestamp":"2026-12-25T19:24:45Z","generation":1,"name":"mornings","namespace":"default","resourceVersion":"46","uid":"2983d4f1-26fd-46f7-970b-ccb24e6e4746"},"spec":{"cron":"0 6 * * *","wakes":[{"key":"one","kind":"alert"}]},"status":{"conditions":[{"lastTransitionTime":"2026-12-25T19:24:45.202Z","message":"wakes 1 at 2026-12-26T06:00:00Z","observedGeneration":1,"reason":"Scheduled","status":"True","type":"Ready"}],"nextRunAt":"2026-12-26T06:00:00Z","observedGeneration":1}}');
INSERT INTO "changes" VALUES(50,1.79822668533467841141e+09,'ADDED','event','','server','server','{"count":1,"firstAt":"2026-12-25T19:24:45.335Z","for":"server/server","kind":"server","lastAt":"2026-12-25T19:24:45.335Z","message":"root stopped the server","name":"server","payload":{"by":"root","reason":"","verb":"stopped the server"},"severity":"Normal","type":"AuditAppended"}');
CREATE TABLE credentials (
	hash TEXT NOT NULL, 
	purpose TEXT NOT NULL, 
	node TEXT NOT NULL, 
	pool TEXT, 
	labels TEXT NOT NULL, 
	created_at DOUBLE NOT NULL, 
	expires_at DOUBLE, 
	spent_at DOUBLE, 
	CONSTRAINT pk_credentials PRIMARY KEY (hash)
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
	bookable INTEGER NOT NULL, position INTEGER DEFAULT '0' NOT NULL, numa INTEGER, parent TEXT, links TEXT DEFAULT '{}' NOT NULL, 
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
	CONSTRAINT pk_effects PRIMARY KEY (uid, "key")
);
INSERT INTO "effects" VALUES('60f4d4c0-8b88-4596-8b9c-6dd9ba01d519','alert:1','alert','default','one','announce','definition','',1,'833fa283287b0668d7edd7b356a8142ec7fd85798d4c7a5b0d85cbe5b8158731','{"text":"hello"}','applied',1,'one',NULL,NULL,1.79822668296254897118e+09,1.79822668296254897118e+09,1.7982266829734919071e+09,1.79822668296254897118e+09,0,1,NULL,NULL);
INSERT INTO "effects" VALUES('89f986fe-0912-488d-b53c-4357d4c49878','alert:1','alert','default','gone','announce','definition','',1,'833fa283287b0668d7edd7b356a8142ec7fd85798d4c7a5b0d85cbe5b8158731','{"text":"hello"}','applied',1,'gone',NULL,NULL,1.79822668313591456411e+09,1.79822668313591456411e+09,1.79822668314084148409e+09,1.79822668313591456411e+09,0,1,NULL,NULL);
INSERT INTO "effects" VALUES('a27b1b0a-e090-43d0-be74-513b251dad1d','migration:1','migration','default','one','announce','definition','',1,'833fa283287b0668d7edd7b356a8142ec7fd85798d4c7a5b0d85cbe5b8158731','{"text":"hello"}','applied',1,'one',NULL,NULL,1.7982266836261851788e+09,1.7982266836261851788e+09,1.79822668363648247719e+09,1.7982266836261851788e+09,0,1,NULL,NULL);
INSERT INTO "effects" VALUES('495a5b02-908c-4d9f-afaf-7cb9bd26adb0','migration:1','migration','default','gone','announce','definition','',1,'833fa283287b0668d7edd7b356a8142ec7fd85798d4c7a5b0d85cbe5b8158731','{"text":"hello"}','applied',1,'gone',NULL,NULL,1.79822668404265069959e+09,1.79822668404265069959e+09,1.79822668404710340498e+09,1.79822668404265069959e+09,0,1,NULL,NULL);
INSERT INTO "effects" VALUES('a1b189ce-7f71-476e-b7a2-a3c7c572a540','spare-pool:1','spare-pool','default','one','announce','definition','',1,'833fa283287b0668d7edd7b356a8142ec7fd85798d4c7a5b0d85cbe5b8158731','{"text":"hello"}','applied',1,'one',NULL,NULL,1.79822668470246219639e+09,1.79822668470246219639e+09,1.79822668471074819567e+09,1.79822668470246219639e+09,0,1,NULL,NULL);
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
INSERT INTO "events" VALUES(1,'d04cddc8-7cad-41c0-8c2a-6dc2b3e325b8','pool','','default','ResourceCreated','Normal','created','{}',1,1.79822668190239024158e+09,1.79822668190239024158e+09,2);
INSERT INTO "events" VALUES(2,'60f4d4c0-8b88-4596-8b9c-6dd9ba01d519','alert','default','one','ResourceCreated','Normal','created','{}',1,1.79822668294713044166e+09,1.79822668294713044166e+09,5);
INSERT INTO "events" VALUES(3,'60f4d4c0-8b88-4596-8b9c-6dd9ba01d519','alert','default','one','AuditAppended','Normal','root created generation 1','{"by":"root","reason":"","verb":"created generation 1"}',1,1.79822668294713044166e+09,1.79822668294713044166e+09,6);
INSERT INTO "events" VALUES(4,'60f4d4c0-8b88-4596-8b9c-6dd9ba01d519','alert','default','one','EffectPending','Normal','announce alert:1','{}',1,1.79822668296254897118e+09,1.79822668296254897118e+09,7);
INSERT INTO "events" VALUES(5,'60f4d4c0-8b88-4596-8b9c-6dd9ba01d519','alert','default','one','EffectApplied','Normal','announce alert:1: done as one','{}',1,1.7982266829734919071e+09,1.7982266829734919071e+09,8);
INSERT INTO "events" VALUES(6,'89f986fe-0912-488d-b53c-4357d4c49878','alert','default','gone','ResourceCreated','Normal','created','{}',1,1.79822668312595129007e+09,1.79822668312595129007e+09,11);
INSERT INTO "events" VALUES(7,'89f986fe-0912-488d-b53c-4357d4c49878','alert','default','gone','AuditAppended','Normal','root created generation 1','{"by":"root","reason":"","verb":"created generation 1"}',1,1.79822668312595129007e+09,1.79822668312595129007e+09,12);
INSERT INTO "events" VALUES(8,'89f986fe-0912-488d-b53c-4357d4c49878','alert','default','gone','EffectPending','Normal','announce alert:1','{}',1,1.79822668313591456411e+09,1.79822668313591456411e+09,13);
INSERT INTO "events" VALUES(9,'89f986fe-0912-488d-b53c-4357d4c49878','alert','default','gone','EffectApplied','Normal','announce alert:1: done as gone','{}',1,1.79822668314084148409e+09,1.79822668314084148409e+09,14);
INSERT INTO "events" VALUES(10,'a27b1b0a-e090-43d0-be74-513b251dad1d','migration','default','one','ResourceCreated','Normal','created','{}',1,1.79822668360677361486e+09,1.79822668360677361486e+09,17);
INSERT INTO "events" VALUES(11,'a27b1b0a-e090-43d0-be74-513b251dad1d','migration','default','one','AuditAppended','Normal','root created generation 1','{"by":"root","reason":"","verb":"created generation 1"}',1,1.79822668360677361486e+09,1.79822668360677361486e+09,18);
INSERT INTO "events" VALUES(12,'a27b1b0a-e090-43d0-be74-513b251dad1d','migration','default','one','EffectPending','Normal','announce migration:1','{}',1,1.7982266836261851788e+09,1.7982266836261851788e+09,19);
INSERT INTO "events" VALUES(13,'a27b1b0a-e090-43d0-be74-513b251dad1d','migration','default','one','EffectApplied','Normal','announce migration:1: done as one','{}',1,1.79822668363648247719e+09,1.79822668363648247719e+09,20);
INSERT INTO "events" VALUES(14,'495a5b02-908c-4d9f-afaf-7cb9bd26adb0','migration','default','gone','ResourceCreated','Normal','created','{}',1,1.79822668402857136727e+09,1.79822668402857136727e+09,23);
INSERT INTO "events" VALUES(15,'495a5b02-908c-4d9f-afaf-7cb9bd26adb0','migration','default','gone','AuditAppended','Normal','root created generation 1','{"by":"root","reason":"","verb":"created generation 1"}',1,1.79822668402857136727e+09,1.79822668402857136727e+09,24);
INSERT INTO "events" VALUES(16,'495a5b02-908c-4d9f-afaf-7cb9bd26adb0','migration','default','gone','EffectPending','Normal','announce migration:1','{}',1,1.79822668404265069959e+09,1.79822668404265069959e+09,25);
INSERT INTO "events" VALUES(17,'495a5b02-908c-4d9f-afaf-7cb9bd26adb0','migration','default','gone','EffectApplied','Normal','announce migration:1: done as gone','{}',1,1.79822668404710340498e+09,1.79822668404710340498e+09,26);
INSERT INTO "events" VALUES(18,'a1b189ce-7f71-476e-b7a2-a3c7c572a540','spare-pool','default','one','ResourceCreated','Normal','created','{}',1,1.7982266846883468628e+09,1.7982266846883468628e+09,29);
INSERT INTO "events" VALUES(19,'a1b189ce-7f71-476e-b7a2-a3c7c572a540','spare-pool','default','one','AuditAppended','Normal','root created generation 1','{"by":"root","reason":"","verb":"created generation 1"}',1,1.7982266846883468628e+09,1.7982266846883468628e+09,30);
INSERT INTO "events" VALUES(20,'a1b189ce-7f71-476e-b7a2-a3c7c572a540','spare-pool','default','one','EffectPending','Normal','announce spare-pool:1','{}',1,1.79822668470246219639e+09,1.79822668470246219639e+09,31);
INSERT INTO "events" VALUES(21,'a1b189ce-7f71-476e-b7a2-a3c7c572a540','spare-pool','default','one','EffectApplied','Normal','announce spare-pool:1: done as one','{}',1,1.79822668471074819567e+09,1.79822668471074819567e+09,32);
INSERT INTO "events" VALUES(22,'89f986fe-0912-488d-b53c-4357d4c49878','alert','default','gone','DeletionRequested','Normal','its deletion was asked for','{}',1,1.79822668498454380035e+09,1.79822668498454380035e+09,34);
INSERT INTO "events" VALUES(23,'89f986fe-0912-488d-b53c-4357d4c49878','alert','default','gone','AuditAppended','Normal','root asked for its deletion','{"by":"root","reason":"","verb":"asked for its deletion"}',1,1.79822668498454380035e+09,1.79822668498454380035e+09,36);
INSERT INTO "events" VALUES(24,'495a5b02-908c-4d9f-afaf-7cb9bd26adb0','migration','default','gone','DeletionRequested','Normal','its deletion was asked for','{}',1,1.79822668499097275732e+09,1.79822668499097275732e+09,37);
INSERT INTO "events" VALUES(25,'495a5b02-908c-4d9f-afaf-7cb9bd26adb0','migration','default','gone','AuditAppended','Normal','root asked for its deletion','{"by":"root","reason":"","verb":"asked for its deletion"}',1,1.79822668499097275732e+09,1.79822668499097275732e+09,39);
INSERT INTO "events" VALUES(26,'89f986fe-0912-488d-b53c-4357d4c49878','alert','default','gone','ResourceDeleted','Normal','gone','{}',1,1.79822668499434256553e+09,1.79822668499434256553e+09,42);
INSERT INTO "events" VALUES(27,'495a5b02-908c-4d9f-afaf-7cb9bd26adb0','migration','default','gone','ResourceDeleted','Normal','gone','{}',1,1.79822668500931572913e+09,1.79822668500931572913e+09,45);
INSERT INTO "events" VALUES(28,'2983d4f1-26fd-46f7-970b-ccb24e6e4746','schedule','default','mornings','ResourceCreated','Normal','created','{}',1,1.79822668518762922287e+09,1.79822668518762922287e+09,47);
INSERT INTO "events" VALUES(29,'2983d4f1-26fd-46f7-970b-ccb24e6e4746','schedule','default','mornings','AuditAppended','Normal','root created generation 1','{"by":"root","reason":"","verb":"created generation 1"}',1,1.79822668518762922287e+09,1.79822668518762922287e+09,48);
INSERT INTO "events" VALUES(30,'server','server','','server','AuditAppended','Normal','root stopped the server','{"by":"root","reason":"","verb":"stopped the server"}',1,1.79822668533467841141e+09,1.79822668533467841141e+09,50);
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
	CONSTRAINT pk_instances PRIMARY KEY (uid, id)
);
CREATE TABLE labels (
	uid TEXT NOT NULL, 
	"key" TEXT NOT NULL, 
	value TEXT NOT NULL, 
	kind TEXT NOT NULL, 
	CONSTRAINT pk_labels PRIMARY KEY (uid, "key"), 
	CONSTRAINT fk_labels_uid FOREIGN KEY(uid) REFERENCES resources (uid) ON DELETE CASCADE
);
INSERT INTO "labels" VALUES('60f4d4c0-8b88-4596-8b9c-6dd9ba01d519','team','web','alert');
INSERT INTO "labels" VALUES('a27b1b0a-e090-43d0-be74-513b251dad1d','team','web','migration');
INSERT INTO "labels" VALUES('a1b189ce-7f71-476e-b7a2-a3c7c572a540','team','web','spare-pool');
CREATE TABLE log_tails (
	uid TEXT NOT NULL, 
	instance TEXT NOT NULL, 
	attempt INTEGER NOT NULL, 
	text BLOB NOT NULL, 
	truncated INTEGER NOT NULL, 
	at DOUBLE NOT NULL, 
	CONSTRAINT pk_log_tails PRIMARY KEY (uid, instance)
);
CREATE TABLE meta (
	name TEXT NOT NULL, 
	value TEXT NOT NULL, 
	CONSTRAINT pk_meta PRIMARY KEY (name)
);
INSERT INTO "meta" VALUES('store','551f4af5-facc-447a-ab95-5a30a8cd2d28');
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
	document TEXT NOT NULL
);
CREATE TABLE pool_rollup (
	pool TEXT NOT NULL, 
	resource TEXT NOT NULL, 
	capacity BIGINT NOT NULL, 
	allocated BIGINT NOT NULL, 
	CONSTRAINT pk_pool_rollup PRIMARY KEY (pool, resource)
);
CREATE TABLE port_claims (
	node TEXT NOT NULL, 
	port TEXT NOT NULL, 
	allocation TEXT NOT NULL, 
	CONSTRAINT pk_port_claims PRIMARY KEY (node, port)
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
	last_run_at DOUBLE, lane INTEGER DEFAULT '0' NOT NULL, 
	CONSTRAINT pk_queue PRIMARY KEY (kind, project, name)
);
INSERT INTO "queue" VALUES('schedule','default','mornings',1.79826480000040149695e+09,1.79826480000040149695e+09,1,0,0,1,NULL,NULL,NULL,1.79822668518868112566e+09,0);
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
INSERT INTO "resources" VALUES('d04cddc8-7cad-41c0-8c2a-6dc2b3e325b8','pool','','default',NULL,1,3,'{"tiers":[{"kind":"local-servers","name":"local","scaleOut":"fixed"}]}','{"claimedCapacity":0.0,"conditions":[{"lastTransitionTime":"2026-12-25T19:24:41.955Z","message":"has no nodes: rmctl node join NAME --pool default","observedGeneration":1,"reason":"NoNodes","status":"False","type":"Ready"}],"liveSpares":0,"nodeCount":0,"observedGeneration":1,"spareTarget":0,"tiers":[{"freeCapacity":0.0,"name":"local","nodes":0,"prospective":0}],"totalCapacity":0.0,"usedCapacityFraction":0.0,"waitingJobs":0}','{}','{}','[]',1.79822668190239024158e+09,NULL,2960722066);
INSERT INTO "resources" VALUES('60f4d4c0-8b88-4596-8b9c-6dd9ba01d519','alert','default','one',NULL,1,9,'{"text":"hello"}','{"conditions":[{"lastTransitionTime":"2026-12-25T19:24:42.978Z","message":"","observedGeneration":1,"reason":"Done","status":"True","type":"Ready"}],"length":5,"observedGeneration":1}','{"team":"web"}','{}','["example/announced"]',1.79822668294713044166e+09,NULL,1573650901);
INSERT INTO "resources" VALUES('a27b1b0a-e090-43d0-be74-513b251dad1d','migration','default','one',NULL,1,21,'{"text":"hello"}','{"conditions":[{"lastTransitionTime":"2026-12-25T19:24:43.639Z","message":"","observedGeneration":1,"reason":"Done","status":"True","type":"Ready"}],"length":5,"observedGeneration":1}','{"team":"web"}','{}','["example/announced"]',1.79822668360677361486e+09,NULL,1493489119);
INSERT INTO "resources" VALUES('a1b189ce-7f71-476e-b7a2-a3c7c572a540','spare-pool','default','one',NULL,1,33,'{"text":"hello"}','{"conditions":[{"lastTransitionTime":"2026-12-25T19:24:44.713Z","message":"","observedGeneration":1,"reason":"Done","status":"True","type":"Ready"}],"length":5,"observedGeneration":1}','{"team":"web"}','{}','["example/announced"]',1.7982266846883468628e+09,NULL,322220977);
INSERT INTO "resources" VALUES('2983d4f1-26fd-46f7-970b-ccb24e6e4746','schedule','default','mornings',NULL,1,49,'{"cron":"0 6 * * *","wakes":[{"key":"one","kind":"alert"}]}','{"conditions":[{"lastTransitionTime":"2026-12-25T19:24:45.202Z","message":"wakes 1 at 2026-12-26T06:00:00Z","observedGeneration":1,"reason":"Scheduled","status":"True","type":"Ready"}],"nextRunAt":"2026-12-26T06:00:00Z","observedGeneration":1}','{}','{}','[]',1.79822668518762922287e+09,NULL,2881142541);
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
	completed_at DOUBLE, engine TEXT, forked_from TEXT, 
	CONSTRAINT pk_workflow_runs PRIMARY KEY (run_id), 
	CONSTRAINT uq_workflow_runs_uid_request_key_attempt UNIQUE (uid, request_key, attempt)
);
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
	CONSTRAINT pk_workflow_steps PRIMARY KEY (run_id, name)
);
CREATE INDEX ix_allocations_node ON allocations (node);
CREATE INDEX ix_allocations_pool ON allocations (pool);
CREATE INDEX ix_allocations_uid ON allocations (uid);
CREATE INDEX ix_credentials_node ON credentials (node);
CREATE INDEX ix_device_bookings_allocation ON device_bookings (allocation);
CREATE INDEX ix_effects_provider_state_available_at ON effects (provider, state, available_at);
CREATE INDEX ix_effects_target_state ON effects (target, state);
CREATE INDEX ix_events_kind_project_name ON events (kind, project, name);
CREATE INDEX ix_events_revision ON events (revision);
CREATE INDEX ix_events_uid ON events (uid);
CREATE INDEX ix_instances_node ON instances (node);
CREATE INDEX ix_port_claims_allocation ON port_claims (allocation);
CREATE INDEX ix_resources_owner ON resources (owner);
CREATE INDEX ix_labels_kind_key_value ON labels (kind, "key", value);
CREATE INDEX ix_queue_lane_available_at ON queue (lane, available_at);
CREATE INDEX ix_workflow_runs_state ON workflow_runs (state);
CREATE INDEX ix_allocations_timed ON allocations (node) WHERE kind <> 'job' OR inside IS NOT NULL OR ends_at IS NOT NULL;
CREATE INDEX ix_placement_log_kind_name_id ON placement_log (kind, name, id);
DELETE FROM "sqlite_sequence";
INSERT INTO "sqlite_sequence" VALUES('placement_log',0);
INSERT INTO "sqlite_sequence" VALUES('changes',50);
COMMIT;
