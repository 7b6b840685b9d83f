ATTACH 'tally.db' AS other;
SELECT json_object(
  'type', 'booted', 'last', max(n), 'first', min(n), 'count', count(*), 'tally', (SELECT n FROM tally),
  'integrity', (SELECT group_concat(integrity_check) FROM pragma_integrity_check)
) FROM rows;
