//! Keeps the tables in PostgreSQL private. Some hosted services grant each new table to the anonymous role of a web API.

use super::connection::{SqlCommand, SqlConnection};
use super::value::params;

/// Takes the default privileges from the tables that this transaction has created. The role 0 is `PUBLIC`.
pub(super) const REVOKE: &str = "DO $$ DECLARE command TEXT; BEGIN FOR command IN
    SELECT DISTINCT format('REVOKE ALL ON %s FROM %s', c.oid::regclass,
        CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
    FROM pg_class AS c, aclexplode(relacl)
    WHERE c.xmin::text = (txid_current() % 4294967296)::text AND relname LIKE 'mosec%' AND grantee <> relowner
    LOOP EXECUTE command; END LOOP; END $$";
const OTHER_ROLES: &str = r"SELECT string_agg(DISTINCT c.oid::regclass::text, ', '),
        string_agg(DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END, ', ')
    FROM pg_class AS c, aclexplode(relacl)
    WHERE relname LIKE 'mosec\_%' AND relkind = 'r' AND pg_table_is_visible(c.oid) AND NOT relrowsecurity
        AND grantee <> relowner AND pg_get_userbyid(grantee) <> current_user";

/// Existing grants only get a warning, because a backup or another gateway may need them.
pub(super) async fn warn_of_other_roles(connection: &mut SqlConnection) {
    let rows = connection
        .run(SqlCommand::Read(OTHER_ROLES.into(), params![]), 0)
        .await
        .unwrap_or_default();
    if let Some(row) = rows.first()
        && let Some(roles) = row.opt_text(1)
    {
        tracing::warn!(
            sql = format!("REVOKE ALL ON {} FROM {roles}", row.text(0)),
            "other roles have access to the job store: unless they need it, run this SQL"
        );
    }
}
