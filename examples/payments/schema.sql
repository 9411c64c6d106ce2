CREATE TABLE orders (
  id text PRIMARY KEY,
  cents bigint NOT NULL,
  paid boolean NOT NULL DEFAULT false,
  refunded boolean NOT NULL DEFAULT false,
  intent text UNIQUE, -- the ID of the PaymentIntent, which the provider charges at most once
  acknowledged boolean NOT NULL DEFAULT false -- whether a request has got 201 for the payment
);

INSERT INTO orders (id, cents) VALUES ('7', 500), ('42', 1999);
