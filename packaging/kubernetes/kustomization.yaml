# `kubectl apply -k` installs the mount and the CSI driver. docs/kubernetes.md shows how to name your registry for the images.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - daemonset.yaml
  - csi-driver.yaml
  - reservation.yaml
  - binder.yaml
