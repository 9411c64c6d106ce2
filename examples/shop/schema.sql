-- Pods that start together must not create the tables concurrently.
SELECT pg_advisory_xact_lock(hashtext('reqlock_shop'));

-- The tables have no constraint against overselling or double charges, so that the demo
-- can count them.
CREATE TABLE IF NOT EXISTS reqlock_shop.items (
    id      bigserial PRIMARY KEY,
    stock   integer   NOT NULL,
    version integer   NOT NULL DEFAULT 0
);

CREATE TABLE IF NOT EXISTS reqlock_shop.orders (
    id      bigserial PRIMARY KEY,
    item_id bigint    NOT NULL,
    paid    boolean   NOT NULL DEFAULT false,
    version integer   NOT NULL DEFAULT 0
);

CREATE TABLE IF NOT EXISTS reqlock_shop.charges (
    id       bigserial PRIMARY KEY,
    order_id bigint    NOT NULL
);

CREATE TABLE IF NOT EXISTS reqlock_shop.refunds (
    id        bigserial PRIMARY KEY,
    charge_id bigint    NOT NULL
);
