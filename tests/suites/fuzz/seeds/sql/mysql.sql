/*!40000 ALTER TABLE t DISABLE KEYS */; # it's
/*M! SET STATEMENT a = 1 FOR */ SELECT 'it\'s', @a := "b" INTO @c -- d
