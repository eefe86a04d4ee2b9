//! Three sites lose everything but their backups, three times, and return from their manifests as
//! docs/operations/sites.md describes. Each site has a backup volume of its own, and the newest backup is never at the
//! founder.

use std::time::Duration;

use super::backup::until_reason;
use super::gitops::{CLAIM, back_up};
use super::recover::contents;
use super::sites::Sites;
use crate::client_pod::ClientPod;
use crate::cluster::text;
use crate::{Result, ensure, wait};

const GUIDE: &str = "docs/operations/sites.md";
const WITHIN: Duration = Duration::from_secs(180);
const WRITES: u64 = 20;
const STORE: &str = "{store: {volume: {claimName: backups, path: kv}}}";

impl Sites {
    pub(super) async fn restore(&mut self) -> Result {
        for site in &self.all[..3] {
            site.scope.apply(CLAIM).await?;
            site.scope.allow("pvc/backups", "kv").await?;
        }
        let copy = "cp examples/kv.yaml kv.yaml";
        let with_store = format!("{copy}; printf '  %s\\n' 'backup: {STORE}' 'restore: {STORE}' >>kv.yaml");
        self.reader.names.push((copy.to_owned(), with_store));
        self.reader.follow(GUIDE, "## Create the service").await?;

        // Only site b has a record of the first restore, so c must find the successor without one.
        for newest_site in [1, 2] {
            self.until_whole(&[0, 1, 2]).await?;
            let lost_service = text(&self.all[0].resource().await?, "/status/serviceId");
            self.write_and_back_up(newest_site).await?;
            let written = contents(&self.all[0]).await?;
            self.lose_everything().await?;
            if newest_site == 1 {
                self.refuse_to_start_empty().await?;
            }

            self.reader.follow(GUIDE, "## Restore after a total loss").await?;
            for site in &self.all[..3] {
                let restored = contents(site).await?;
                ensure!(restored == written, "{} has {restored}, not {written}", site.scope.namespace);
            }
            wait::until("the source in the status", WITHIN, async || {
                let restore = self.all[newest_site].resource().await?["status"]["restore"].take();
                ensure!(
                    restore["sourceServiceId"] == lost_service.as_str() && restore["complete"] == true,
                    "{restore}"
                );
                Ok(())
            })
            .await?;
        }
        self.until_whole(&[0, 1, 2]).await?;
        self.restore_without_site_c().await
    }

    /// Two sites make no valid sum of voters, so b stays a standby. It restores its newer backup all the same.
    async fn restore_without_site_c(&mut self) -> Result {
        self.reader.run("kubectl lockstep --context a kv put last write").await?;
        back_up(&self.all[1].scope, "before-the-last-loss").await?;
        let written = contents(&self.all[0]).await?;
        self.lose_everything().await?;
        self.reader.run("lockstep sites kv.yaml --site a=kv.a.example --site b=kv.b.example").await?;
        self.apply("a b").await?;
        let completed = "--for=jsonpath={.status.restore.phase}=Completed";
        self.all[0].scope.kubectl(&["wait", completed, "rsvc/kv", "--timeout=3m"]).await?;
        let restored = contents(&self.all[0]).await?;
        ensure!(restored == written, "two sites have restored {restored}, not {written}");
        Ok(())
    }

    /// Has the other sites back up under a load that verifies its writes, and `newest_site` after its end.
    async fn write_and_back_up(&self, newest_site: usize) -> Result {
        let name = format!("before-loss-{newest_site}");
        let client = ClientPod::start_across(&self.all[0], "kv.site-admin", &self.endpoints("kv")).await?;
        for site in (0..3).filter(|site| *site != newest_site) {
            back_up(&self.all[site].scope, &name).await?;
        }
        client.until_more(WRITES, WITHIN).await?;
        let report = client.stop().await?;
        println!("        {} writes, longest pause {} ms", report.acknowledged, report.longest_gap_ms);
        self.all[0].scope.kubectl(&["delete", "pod", "load", "--ignore-not-found"]).await?;
        back_up(&self.all[newest_site].scope, &name).await
    }

    async fn lose_everything(&self) -> Result {
        for site in &self.all[..3] {
            site.scope.kubectl(&["delete", "replicatedservice/kv"]).await?;
        }
        for site in &self.all[..3] {
            site.scope.kubectl(&["delete", "rsbackup", "--all"]).await?;
            site.scope.kubectl(&["delete", "pvc/data-kv-0"]).await?;
        }
        Ok(())
    }

    /// Applies manifests without `spec.restore`, and follows the advice that they get.
    async fn refuse_to_start_empty(&mut self) -> Result {
        self.reader.run("cp kv.yaml git.yaml; sed -i '/^  restore:/d' kv.yaml; lockstep sites kv.yaml").await?;
        self.apply("a b c").await?;
        for site in &self.all[..3] {
            until_reason(site, "Stalled", "StoreHasBackups", "set spec.restore").await?;
        }
        self.reader.run("mv git.yaml kv.yaml").await.map(drop)
    }
}
