-- A number that rises with each change of customers, groups and agents, whoever makes it: see sql/lists.rs.
CREATE TABLE edition (number INTEGER NOT NULL) STRICT;
INSERT INTO edition (number) VALUES (0);

CREATE TRIGGER customers_insert AFTER INSERT ON customers BEGIN UPDATE edition SET number = number + 1; END;
CREATE TRIGGER customers_update AFTER UPDATE ON customers BEGIN UPDATE edition SET number = number + 1; END;
CREATE TRIGGER customers_delete AFTER DELETE ON customers BEGIN UPDATE edition SET number = number + 1; END;
CREATE TRIGGER groups_insert AFTER INSERT ON groups BEGIN UPDATE edition SET number = number + 1; END;
CREATE TRIGGER groups_update AFTER UPDATE ON groups BEGIN UPDATE edition SET number = number + 1; END;
CREATE TRIGGER groups_delete AFTER DELETE ON groups BEGIN UPDATE edition SET number = number + 1; END;
CREATE TRIGGER agents_insert AFTER INSERT ON agents BEGIN UPDATE edition SET number = number + 1; END;
CREATE TRIGGER agents_update AFTER UPDATE ON agents BEGIN UPDATE edition SET number = number + 1; END;
CREATE TRIGGER agents_delete AFTER DELETE ON agents BEGIN UPDATE edition SET number = number + 1; END;
