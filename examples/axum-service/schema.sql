-- After a change, apply this file to an empty database and regenerate the entities:
--
--   sea-orm-cli generate entity --database-url sqlite://shop.db --output-dir src/entity --with-prelude none \
--     --model-extra-derives Default

CREATE TABLE orders (id INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, dish VARCHAR NOT NULL);
CREATE TABLE tickets (id INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, dish VARCHAR NOT NULL);
