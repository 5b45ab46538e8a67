apiVersion: v2
name: hearth
description: The cloud controller and the CSI driver for Kubernetes on Hearth
version: 0.0.0-dev
appVersion: 0.0.0-dev
