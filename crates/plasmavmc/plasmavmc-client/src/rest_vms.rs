//! Client calls for the life cycle of VMs.

use std::sync::Arc;

use hearth_types::{Name, PageToken};
use reqwest::Method;

use crate::rest::{ClientError, IDEMPOTENCY_KEY_HEADER, PAGE_SIZE, PlasmaClient};
use crate::types::{PageQuery, Vm, VmCreate, VmList, VmMigrate, VmRescue, VmStop, VmUsage, VmUsageList};

fn vm_path(project: &Name, vm: &Name, suffix: &str) -> String {
    format!("/v1/projects/{project}/vms/{vm}{suffix}")
}

impl PlasmaClient {
    /// Creates a VM. The client retries automatically if the connection breaks. With an `idempotency_key`,
    /// the caller can also retry safely: the same key and request return the same VM.
    pub async fn create_vm(
        &self,
        project: &Name,
        request: &VmCreate,
        idempotency_key: Option<&str>,
    ) -> Result<Vm, ClientError> {
        let path = format!("/v1/projects/{project}/vms");
        let key = idempotency_key.map_or_else(|| self.mutation_key(), Arc::from);
        self.call(
            "creating a VM",
            self.rest
                .request(Method::POST, &path)
                .json(request)
                .header(IDEMPOTENCY_KEY_HEADER, &*key),
        )
        .await
    }

    /// Lists one page of a project's VMs.
    pub async fn list_vms(&self, project: &Name, page: &PageQuery) -> Result<VmList, ClientError> {
        let path = format!("/v1/projects/{project}/vms");
        self.call("listing VMs", self.rest.list_request(&path).query(page))
            .await
    }

    /// Lists up to `limit` of a project's VMs, following pagination.
    pub async fn all_vms(&self, project: &Name, limit: usize) -> Result<Vec<Vm>, ClientError> {
        let mut vms = Vec::new();
        let mut page_token: Option<PageToken> = None;
        loop {
            let page = self
                .list_vms(
                    project,
                    &PageQuery {
                        page_size: Some(PAGE_SIZE),
                        page_token,
                    },
                )
                .await?;
            vms.extend(page.items);
            page_token = page.next_page_token;
            if page_token.is_none() || vms.len() >= limit {
                vms.truncate(limit);
                return Ok(vms);
            }
        }
    }

    /// Lists the resource usage of a project's VMs, including deleted VMs.
    pub async fn vm_usage(&self, project: &Name) -> Result<Vec<VmUsage>, ClientError> {
        let path = format!("/v1/projects/{project}/usage");
        let mut usage = Vec::new();
        let mut page = PageQuery {
            page_size: Some(PAGE_SIZE),
            page_token: None,
        };
        loop {
            let request = self.rest.list_request(&path).query(&page);
            let response: VmUsageList = self.call("listing usage", request).await?;
            usage.extend(response.items);
            page.page_token = response.next_page_token;
            if page.page_token.is_none() {
                return Ok(usage);
            }
        }
    }

    /// Gets a VM by name.
    pub async fn get_vm(&self, project: &Name, vm: &Name) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "");
        self.call("reading a VM", self.rest.request(Method::GET, &path))
            .await
    }

    /// Requests deletion of a VM and returns the VM in its deleting state. Deletion is complete when
    /// [`Self::get_vm`] reports that the VM is not found.
    pub async fn delete_vm(&self, project: &Name, vm: &Name) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "");
        self.mutate("deleting a VM", self.rest.request(Method::DELETE, &path))
            .await
    }

    /// Requests that a VM be started.
    pub async fn start_vm(&self, project: &Name, vm: &Name) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "/start");
        self.mutate("starting a VM", self.rest.request(Method::POST, &path))
            .await
    }

    /// Requests that a VM be stopped.
    pub async fn stop_vm(&self, project: &Name, vm: &Name, options: &VmStop) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "/stop");
        self.mutate(
            "stopping a VM",
            self.rest.request(Method::POST, &path).json(options),
        )
        .await
    }

    /// Requests a hard reset of a running VM.
    pub async fn reset_vm(&self, project: &Name, vm: &Name) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "/reset");
        self.mutate("resetting a VM", self.rest.request(Method::POST, &path))
            .await
    }

    /// Like [`Self::request_migration`], without a bandwidth limit.
    pub async fn migrate_vm(
        &self,
        project: &Name,
        vm: &Name,
        options: &VmMigrate,
    ) -> Result<Vm, ClientError> {
        self.request_migration(project, vm, &options.clone().into()).await
    }

    /// Requests that a running VM be paused.
    pub async fn pause_vm(&self, project: &Name, vm: &Name) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "/pause");
        self.mutate("pausing a VM", self.rest.request(Method::POST, &path))
            .await
    }

    /// Requests that a paused VM be resumed.
    pub async fn resume_vm(&self, project: &Name, vm: &Name) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "/resume");
        self.mutate("resuming a VM", self.rest.request(Method::POST, &path))
            .await
    }

    /// Requests that a VM boot from a rescue image, with its root disk attached as a secondary disk.
    pub async fn rescue_vm(&self, project: &Name, vm: &Name, options: &VmRescue) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "/rescue");
        self.mutate(
            "rescuing a VM",
            self.rest.request(Method::POST, &path).json(options),
        )
        .await
    }

    /// Requests that a VM in rescue mode boot from its root disk again.
    pub async fn unrescue_vm(&self, project: &Name, vm: &Name) -> Result<Vm, ClientError> {
        let path = vm_path(project, vm, "/unrescue");
        self.mutate("ending a rescue", self.rest.request(Method::POST, &path))
            .await
    }
}
