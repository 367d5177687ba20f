-- How many of the news were only a group's new view. For these, gateways read nothing else again.
ALTER TABLE news ADD COLUMN views INTEGER NOT NULL DEFAULT 0;
