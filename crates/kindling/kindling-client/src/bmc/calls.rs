//! Client methods for BMCs.

use hearth_service::rest::RestError;
use reqwest::Method;

use super::{
    Bmc, BmcCreate, BmcPage, BmcUpdate, MachineBootDevice, MachineBootRequest, MachinePower,
    MachinePowerAction, MachinePowerRequest, MachinePowerResult,
};
use crate::metal::Mac;
use crate::rest::KindlingClient;

impl KindlingClient {
    /// Registers a machine's BMC. Kindling first checks that it can log in.
    pub async fn create_bmc(&self, bmc: &BmcCreate) -> Result<Bmc, RestError> {
        let request = self.rest.request(Method::POST, "/v1/bmcs");
        self.rest.json(request.json(bmc)).await
    }

    /// Lists all registered BMCs.
    pub async fn bmcs(&self) -> Result<Vec<Bmc>, RestError> {
        let page: BmcPage = self.rest.json(self.rest.list_request("/v1/bmcs")).await?;
        Ok(page.bmcs)
    }

    /// Returns a machine's BMC.
    pub async fn bmc(&self, machine: &Mac) -> Result<Bmc, RestError> {
        let request = self.rest.request(Method::GET, &format!("/v1/bmcs/{machine}"));
        self.rest.json(request).await
    }

    /// Changes a machine's BMC. Kindling first checks that it can log in with the new settings.
    pub async fn update_bmc(&self, machine: &Mac, update: &BmcUpdate) -> Result<Bmc, RestError> {
        let request = self.rest.request(Method::PATCH, &format!("/v1/bmcs/{machine}"));
        self.rest.json(request.json(update)).await
    }

    /// Deletes a machine's BMC record and its password.
    pub async fn delete_bmc(&self, machine: &Mac) -> Result<(), RestError> {
        let request = self.rest.request(Method::DELETE, &format!("/v1/bmcs/{machine}"));
        self.rest.body(request).await.map(drop)
    }

    /// Reads a machine's power state and boot override from its BMC.
    pub async fn power(&self, machine: &Mac) -> Result<MachinePower, RestError> {
        let path = format!("/v1/bmcs/{machine}/power");
        self.rest.json(self.rest.request(Method::GET, &path)).await
    }

    /// Starts a power action. The machine may reach the new state later.
    pub async fn set_power(
        &self,
        machine: &Mac,
        action: MachinePowerAction,
    ) -> Result<MachinePowerResult, RestError> {
        let path = format!("/v1/bmcs/{machine}/power");
        let request = self.rest.request(Method::POST, &path);
        self.rest
            .json(request.json(&MachinePowerRequest { action }))
            .await
    }

    /// Sets the device of a machine's next boot.
    pub async fn set_boot_device(
        &self,
        machine: &Mac,
        device: MachineBootDevice,
    ) -> Result<MachinePower, RestError> {
        let path = format!("/v1/bmcs/{machine}/boot");
        let request = self.rest.request(Method::POST, &path);
        self.rest.json(request.json(&MachineBootRequest { device })).await
    }
}
