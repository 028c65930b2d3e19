//! Tests `mosectl login` beside a running `mosectl up`.

use crate::harness::User;

#[test]
fn an_overridden_login_warns_with_the_flags_that_select_it() {
    let (user, colleague) = (User::new(), User::new());
    let _up = user.start_cluster(&[]);
    let login = |who: &User, name: &str| {
        let (address, token) = (
            user.control_plane(),
            user.run_line("token create --role viewer").out,
        );
        let ended = who.run_line(&format!(
            "login --name {name} --control-plane {address} --token {}",
            token.trim()
        ));
        ended.assert_exit(0, &[]);
        ended.err
    };
    assert!(!login(&colleague, "bob").contains("mosectl up"));
    let warning = login(&user, "ann");
    let (_, flags) = warning.trim().split_once("stop it, or add ").expect(&warning);
    assert!(user.run_line("whoami").out.contains("admin"));
    assert!(user.run_line(&format!("whoami {flags}")).out.contains("viewer"));
}
