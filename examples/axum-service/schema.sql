-- After a change, apply this file to an empty database and regenerate the entities:
--
--   sea-orm-cli generate entity --database-url sqlite://shop.db --output-dir entity/src --lib --with-prelude none

CREATE TABLE orders (
    id INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT,
    dish VARCHAR NOT NULL,
    cutlery BOOLEAN NOT NULL DEFAULT TRUE,
    shipping VARCHAR NOT NULL DEFAULT 'free',
    confirmed BOOLEAN NOT NULL DEFAULT FALSE,
    created_at TIMESTAMP NOT NULL DEFAULT CURRENT_TIMESTAMP
);
CREATE TABLE tickets (id INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, dish VARCHAR NOT NULL);
