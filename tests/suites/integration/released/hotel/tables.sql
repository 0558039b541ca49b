CREATE TABLE hotel_journal (subject varchar(64) NOT NULL, line bigint NOT NULL, entry varchar(128) NOT NULL,
  PRIMARY KEY (subject, line));
CREATE TABLE hotel_opening (unix_seconds bigint PRIMARY KEY);
CREATE TABLE hotel_lodgers (id bigint PRIMARY KEY, email varchar(64) NOT NULL);
CREATE TABLE hotel_ledger (line bigint PRIMARY KEY, entry varchar(128) NOT NULL);
CREATE TABLE hotel_charges (idempotency_key varchar(36) PRIMARY KEY, receipt varchar(64) NOT NULL);
CREATE TABLE hotel_documents (id bigint PRIMARY KEY, version bigint NOT NULL, content varchar(128));
